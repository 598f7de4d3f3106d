//! The file FORMAT: the identity of a data directory, and which programs can open it.
//!
//! | key | meaning |
//! | --- | --- |
//! | `format` | the version of this file and of the directory's layout |
//! | `level` | the feature level; a program that does not know it refuses the directory |
//! | `written_by`, `readable_from` | the last release that ran here; the oldest that may |
//! | `cluster`, `node` | the ids |
//! | `object_store`, `s3_endpoint` | the store |
//! | `store_moves`, `former_stores` | the number of its moves, and its last locations |
//! | `store_is_outside` | the store has moved out of the folder `objects` beside this directory |
//!
//! At the first level the file has format 3, which 0.1.0 reads. That release refuses further keys,
//! so the two releases are comments there. Invariant: the file is replaced atomically.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use pando_types::limits::SETTINGS_FILE_BYTES_MAX;
use pando_types::{FeatureLevel, Format, NodeId, Release, input};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::data_dir::{DataDirError, io_error};
use super::small_file;

pub(super) const NAME: &str = "FORMAT";
/// The first format that has the key `level`.
const FORMAT_WITH_LEVEL: u8 = 5;
/// Older locations of the store are forgotten.
const FORMER_STORES_MAX: usize = 8;

/// The content of the file FORMAT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's permanent random id.
    pub cluster: String,
    /// The id of this node.
    pub node: NodeId,
    /// The cluster's feature level, as far as this node has learned it.
    pub level: FeatureLevel,
    /// The URL of the object store.
    pub object_store: String,
    /// Endpoint of an S3-compatible store.
    pub s3_endpoint: Option<String>,
    /// How often the store has moved.
    pub store_moves: u32,
    /// Earlier locations of the store, which a configuration may still name.
    pub former_stores: Vec<String>,
    /// The folder `objects` beside the directory is not the store, even if it holds a copy.
    pub store_is_outside: bool,
}

/// The name by which stores are compared and shown.
pub(super) fn store_name(url: &str, endpoint: Option<&str>) -> String {
    endpoint.map_or_else(|| url.to_owned(), |endpoint| format!("{url} at {endpoint}"))
}

impl Identity {
    /// The identity of a new directory.
    pub(super) fn new(cluster: String, node: NodeId, object_store: String, s3_endpoint: Option<String>) -> Identity {
        let (level, former_stores) = (FeatureLevel::NEWEST, Vec::new());
        Identity {
            cluster,
            node,
            level,
            object_store,
            s3_endpoint,
            store_moves: 0,
            former_stores,
            store_is_outside: false,
        }
    }

    pub(super) fn store_name(&self) -> String {
        store_name(&self.object_store, self.s3_endpoint.as_deref())
    }

    /// Changes the store, and remembers the old one.
    pub(super) fn set_store(&mut self, url: String, s3_endpoint: Option<String>) {
        self.former_stores.push(self.store_name());
        self.former_stores.drain(..self.former_stores.len().saturating_sub(FORMER_STORES_MAX));
        (self.object_store, self.s3_endpoint) = (url, s3_endpoint);
    }

    fn to_text(&self, written_by: Release) -> String {
        let Identity { cluster, node, level, object_store, s3_endpoint, store_moves, former_stores, store_is_outside } =
            self.clone();
        let format = Format::DataDirectory.at(level).number;
        let readable_from = level.first_release().expect("a node is never above the levels of its program");
        let mut keys = FormatKeys { format, cluster, node: node.0, object_store, s3_endpoint, ..FormatKeys::default() };
        let mut comments = String::new();
        if format < FORMAT_WITH_LEVEL {
            comments = format!("# written_by = \"{written_by}\"\n# readable_from = \"{readable_from}\"\n");
        } else {
            (keys.written_by, keys.readable_from) = (Some(written_by.to_string()), Some(readable_from.to_string()));
            keys = FormatKeys { level: Some(level.0), store_moves, former_stores, store_is_outside, ..keys };
        }
        comments + &toml::to_string(&keys).expect("these keys have a form in TOML")
    }
}

/// The keys of the file, in all its versions.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct FormatKeys {
    format: u8,
    level: Option<u16>,
    written_by: Option<String>,
    readable_from: Option<String>,
    cluster: String,
    node: u64,
    object_store: String,
    s3_endpoint: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    store_moves: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    former_stores: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    store_is_outside: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The file of a locked directory, shared by all who change it.
#[derive(Debug)]
pub(super) struct FormatFile {
    data: PathBuf,
    identity: Mutex<Identity>,
}

impl FormatFile {
    /// Writes nothing yet.
    pub fn new(data: &Path, identity: Identity) -> FormatFile {
        FormatFile { data: data.to_owned(), identity: Mutex::new(identity) }
    }

    pub fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    /// Makes a change durable. If that fails, the identity stays as it was.
    pub fn update(&self, change: impl FnOnce(&mut Identity)) -> Result<(), DataDirError> {
        let mut identity = self.identity.lock();
        let mut changed = identity.clone();
        change(&mut changed);
        let (name, text) = (self.data.join(NAME), changed.to_text(Release::CURRENT));
        if fs::read_to_string(&name).ok().as_ref() != Some(&text) {
            small_file::replace(&name, text.as_bytes()).map_err(|e| io_error("write", &name, e))?;
        }
        *identity = changed;
        Ok(())
    }
}

/// Reads a directory's identity without locking it. Returns `None` before the first start.
pub fn recorded(data: &Path) -> Result<Option<Identity>, DataDirError> {
    let name = data.join(NAME);
    let damaged = |why: &str| DataDirError::Damaged { path: name.clone(), why: why.into() };
    let text = match File::open(&name).and_then(|file| input::read_text(file, SETTINGS_FILE_BYTES_MAX)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if input::is_bad_content(&error) => return Err(damaged(&error.to_string())),
        Err(error) => return Err(io_error("read", &name, error)),
    };
    let table: toml::Table = text.parse().map_err(|e: toml::de::Error| damaged(e.message()))?;
    let format = table.get("format").and_then(toml::Value::as_integer).ok_or_else(|| damaged("no format version"))?;
    // Check the versions first: other versions may have other keys.
    let level = level_of(data, format, &table)?;
    let keys = FormatKeys::deserialize(table).map_err(|e| damaged(e.message()))?;
    if (keys.format >= FORMAT_WITH_LEVEL) != (keys.level == Some(level.0)) {
        return Err(damaged("its level does not fit its format"));
    }
    let FormatKeys { cluster, node, object_store, s3_endpoint, store_moves, former_stores, store_is_outside, .. } =
        keys;
    let node = NodeId(node);
    Ok(Some(Identity { cluster, node, level, object_store, s3_endpoint, store_moves, former_stores, store_is_outside }))
}

/// The directory's feature level, if this program can open it.
fn level_of(data: &Path, format: i64, table: &toml::Table) -> Result<FeatureLevel, DataDirError> {
    let (versions, path) = (Format::DataDirectory.versions(), data.to_owned());
    if format < versions[0].number.into() {
        return Err(DataDirError::TooOld { path, format });
    }
    let version = versions.iter().find(|version| i64::from(version.number) == format);
    let level = table.get("level").and_then(toml::Value::as_integer).unwrap_or_default();
    match version.filter(|_| level <= FeatureLevel::NEWEST.0.into()) {
        Some(version) => Ok(version.level.max(FeatureLevel(level.max(0) as u16))),
        None => {
            // A build between two releases can name this program's own version.
            let needs = match table.get("readable_from").and_then(toml::Value::as_str) {
                Some(release) if release != Release::CURRENT.to_string() => {
                    format!("Pando {} or later", release.escape_debug())
                }
                _ => "a later version".into(),
            };
            Err(DataDirError::TooNew { path, needs })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &[u8]) -> Result<Identity, String> {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(NAME), text).unwrap();
        recorded(dir.path()).map(Option::unwrap).map_err(|error| error.to_string())
    }

    #[test]
    fn every_version_is_read_and_the_newest_of_each_level_is_written_again() {
        for version in Format::DataDirectory.versions() {
            let identity = read(version.golden).unwrap();
            assert_eq!((identity.level, &*identity.store_name()), (version.level, "s3://b/p at http://h"));
            let text = identity.to_text(version.since);
            assert_eq!(read(text.as_bytes()), Ok(identity));
            let keys: String = text.split_inclusive('\n').filter(|line| !line.starts_with('#')).collect();
            assert_eq!(keys.as_bytes() == version.golden, Format::DataDirectory.at(version.level) == version, "{text}");
        }
    }

    #[test]
    fn file_that_an_editor_has_saved_is_read() {
        let golden = str::from_utf8(Format::DataDirectory.newest().golden).unwrap();
        assert_eq!(read(format!("\u{feff}{}", golden.replace('\n', "\r\n")).as_bytes()), read(golden.as_bytes()));
    }

    #[test]
    fn later_level_or_format_is_refused_with_the_release_that_is_needed() {
        for versions in ["format = 5\nlevel = 900", "format = 200\nlevel = 2"] {
            let refusal = read(format!("{versions}\nreadable_from = '7.1.0'\nnew_key = 1").as_bytes()).unwrap_err();
            assert!(refusal.contains("needs Pando 7.1.0 or later"), "{refusal}");
        }
    }
}
