//! A server's data directory: its identity, its format version, and its lock.
//!
//! ```text
//! FORMAT   TOML: format (version), cluster (32 hex digits), node, object_store, s3_endpoint
//! TOKEN    the secret that a new node needs to join; readable only by its owner
//! FOUNDING empty; exists until the cluster that this directory founds has its first map
//! LOCK     empty; held by flock while a server runs
//! MAP      the last shard map that this node knew (`server/last_map.rs`)
//! BUCKET   the S3 endpoint at which the cluster's bucket was last found (`server/store.rs`)
//! RESERVE  empty, with disk space for a start on a full disk (`server/reserve.rs`)
//! state/   the state database      log/   the Raft log
//! ```
//! Invariants: FORMAT is replaced atomically; a refused directory is unchanged; a directory without
//! FORMAT holds no data.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use pando_types::request::Secret;
use pando_types::{NodeId, input};
use serde::Deserialize;

use super::token_file;

/// The format version of the data directory.
pub const FORMAT_VERSION: u32 = 4;
/// The oldest supported version. It only lacks some records, so opening it just raises the number.
/// That locks out programs of version 3, which would run a rebuilt replica under its old id.
const FORMAT_VERSION_MIN: u32 = 3;

const FORMAT: &str = "FORMAT";
const FORMAT_PART: &str = "FORMAT.part";
const LOCK: &str = "LOCK";
const TOKEN: &str = "TOKEN";
const FOUNDING: &str = "FOUNDING";
/// The files that an interrupted first start may leave behind.
const BEFORE_FORMAT: [&str; 4] = [LOCK, FORMAT_PART, TOKEN, FOUNDING];

/// A directory that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// A file operation failed.
    #[error("cannot {action} {path}: {source}; check its owner, its permissions and its disk")]
    Io {
        /// The operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The path, or one of its ancestors, is not a directory.
    #[error("{path} is not in a directory; name a directory for the data, or a new name for one")]
    NoDirectory {
        /// The path that was accessed.
        path: PathBuf,
    },
    /// A token file does not contain a token.
    #[error("{path} is no token ({why}); put into it what `pando node token` prints on a node of the cluster")]
    NoToken {
        /// The file.
        path: PathBuf,
        /// The problem with its content.
        why: String,
    },
    /// Another server has locked the directory.
    #[error("the data directory {path} is in use by another process; stop that one, or name another directory")]
    InUse {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory has an unsupported format version.
    #[error(
        "the data directory {path} has format version {found}, this program reads versions {FORMAT_VERSION_MIN} to {FORMAT_VERSION}; use the Pando that made it"
    )]
    Version {
        /// The data directory.
        path: PathBuf,
        /// Its version.
        found: i64,
    },
    /// FORMAT is damaged.
    #[error("{path} is damaged ({why}); restore it from a backup")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The problem with its content.
        why: String,
    },
    /// The directory contains files that are not Pando's.
    #[error("{path} is not empty and not a Pando data directory; name an empty or a new one")]
    Foreign {
        /// The directory.
        path: PathBuf,
    },
    /// The configured object store differs from the recorded one.
    #[error(
        "the files of {path} are stored in {recorded}, but {configured} is configured; go back to the first, or use a new data directory"
    )]
    OtherStore {
        /// The data directory.
        path: PathBuf,
        /// The store of the first start.
        recorded: String,
        /// The store of this start.
        configured: String,
    },
}

/// The content of the file FORMAT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's permanent random id.
    pub cluster: String,
    /// The id of this node.
    pub node: NodeId,
    /// The URL of the object store.
    pub object_store: String,
    /// Endpoint of an S3-compatible store.
    pub s3_endpoint: Option<String>,
}

/// A locked data directory. Dropping it releases the lock, and removes a new directory on which
/// [`DataDir::persist`] was not called.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    token: Secret,
    /// This node founds a cluster that has no map yet.
    founding: bool,
    /// FORMAT is not written yet.
    is_fresh: bool,
    /// [`DataDir::open`] created the directory.
    created: bool,
    _lock: File,
}

impl DataDir {
    /// Locks the directory and checks its object store. A missing or empty directory gets a new
    /// identity, which stays in memory until [`DataDir::persist`].
    pub fn open(path: &Path, object_store: &str, s3_endpoint: Option<&str>) -> Result<DataDir, DataDirError> {
        let created = match inspect(path)? {
            DirContent::Nothing => true,
            DirContent::Empty | DirContent::Format => false,
        };
        if created {
            fs::create_dir_all(path).map_err(|e| io_error("create", path, e))?;
        }
        let lock = lock(path)?;
        // Read again: another process may have written FORMAT before the lock was taken.
        let found = read_format(path)?;
        let is_fresh = found.is_none();
        let identity = match found {
            Some(identity) => identity,
            None => Identity {
                cluster: random_id()?,
                node: NodeId(1),
                object_store: object_store.into(),
                s3_endpoint: s3_endpoint.map(Into::into),
            },
        };
        let token = match read_token_file(&path.join(TOKEN))? {
            Some(token) => token,
            None => Secret(random_id()?),
        };
        let founding = is_fresh || path.join(FOUNDING).exists();
        let dir = DataDir { path: path.to_path_buf(), identity, token, founding, is_fresh, created, _lock: lock };
        dir.check_store(object_store, s3_endpoint)?;
        Ok(dir)
    }

    /// Whether the identity is not on disk yet.
    pub fn is_fresh(&self) -> bool {
        self.is_fresh
    }

    /// Gives a new directory the identity and token of a node that has joined a cluster.
    pub fn join(&mut self, identity: Identity, token: Secret) {
        (self.identity, self.token, self.founding) = (identity, token, false);
    }

    /// Whether this node founds a cluster that has no map yet. Once false, it stays false.
    pub fn is_founding(&self) -> bool {
        self.founding
    }

    /// Records that the cluster has its first map.
    pub fn founded(&mut self) -> Result<(), DataDirError> {
        if std::mem::take(&mut self.founding) {
            self.remove_founding()?;
        }
        Ok(())
    }

    fn remove_founding(&self) -> Result<(), DataDirError> {
        let name = self.path.join(FOUNDING);
        match fs::remove_file(&name) {
            Ok(()) => {
                File::open(&self.path).and_then(|dir| dir.sync_all()).map_err(|e| io_error("sync", &self.path, e))
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(e) => Err(io_error("remove", &name, e)),
        }
    }

    /// The secret that a new node needs to join.
    pub fn token(&self) -> &Secret {
        &self.token
    }

    /// The cluster and node that the directory belongs to.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The state database's directory.
    pub fn state(&self) -> PathBuf {
        self.path.join("state")
    }

    /// The Raft log's directory.
    pub fn log(&self) -> PathBuf {
        self.path.join("log")
    }

    /// Restricts the state and log directories to their owner: both hold the content of small
    /// files.
    fn make_private(&self) -> Result<(), DataDirError> {
        for folder in [self.state(), self.log()] {
            fs::create_dir_all(&folder).map_err(|e| io_error("create", &folder, e))?;
            let mode = fs::metadata(&folder).map_err(|e| io_error("read", &folder, e))?.permissions().mode();
            if mode & 0o077 != 0
                && let Err(error) = fs::set_permissions(&folder, fs::Permissions::from_mode(0o700))
            {
                // This happens on a volume that the user can access only through a group.
                tracing::warn!(folder = %folder.display(), %error, "other users may be able to read small files in this folder");
            }
        }
        Ok(())
    }

    /// Writes the identity and the token durably, which makes the directory a data directory.
    pub fn persist(&mut self) -> Result<(), DataDirError> {
        if read_token(&self.path)?.as_ref() != Some(&self.token) {
            self.write_token()?;
        }
        if !self.is_fresh {
            if fs::read_to_string(self.path.join(FORMAT)).ok() != Some(self.identity.to_toml()) {
                self.write_format()?;
            }
            return self.make_private();
        }
        match self.founding {
            true => drop(File::create(self.path.join(FOUNDING)).map_err(|e| io_error("create", &self.path, e))?),
            false => self.remove_founding()?,
        }
        self.write_format()?;
        self.is_fresh = false;
        self.make_private()
    }

    fn write_format(&self) -> Result<(), DataDirError> {
        let part = self.path.join(FORMAT_PART);
        let written = File::create(&part)
            .and_then(|mut file| file.write_all(self.identity.to_toml().as_bytes()).and_then(|()| file.sync_all()))
            .and_then(|()| fs::rename(&part, self.path.join(FORMAT)))
            .and_then(|()| File::open(&self.path)?.sync_all())
            // The directory's own name must be durable too.
            .and_then(|()| self.path.canonicalize()?.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all()));
        written.map_err(|e| io_error("write", &part, e))
    }

    fn write_token(&self) -> Result<(), DataDirError> {
        let name = self.path.join(TOKEN);
        let mut options = File::options();
        options.create(true).truncate(true).write(true).mode(0o600);
        let written = options
            .open(&name)
            .and_then(|mut file| file.write_all(self.token.0.as_bytes()).and_then(|()| file.sync_all()));
        written.map_err(|e| io_error("write", &name, e))
    }

    fn check_store(&self, object_store: &str, s3_endpoint: Option<&str>) -> Result<(), DataDirError> {
        let name = |url: &str, endpoint: Option<&str>| match endpoint {
            Some(endpoint) => format!("{url} at {endpoint}"),
            None => url.to_string(),
        };
        // Without a configured store, the recorded one or that of the joined cluster applies.
        if object_store.is_empty() {
            return Ok(());
        }
        let recorded = name(&self.identity.object_store, self.identity.s3_endpoint.as_deref());
        let configured = name(object_store, s3_endpoint);
        if recorded == configured {
            return Ok(());
        }
        Err(DataDirError::OtherStore { path: self.path.clone(), recorded, configured })
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        if self.is_fresh {
            for name in BEFORE_FORMAT {
                let _ = fs::remove_file(self.path.join(name));
            }
            if self.created {
                let _ = fs::remove_dir(&self.path);
            }
        }
    }
}

/// Reads a directory's identity without locking it. Returns `None` before the first start.
pub fn recorded(path: &Path) -> Result<Option<Identity>, DataDirError> {
    read_format(path)
}

enum DirContent {
    Nothing,
    Empty,
    Format,
}

/// Refuses a directory with foreign files, before anything is written to it.
fn inspect(path: &Path) -> Result<DirContent, DataDirError> {
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(DirContent::Nothing),
        Err(error) => return Err(io_error("read", path, error)),
    };
    if read_format(path)?.is_some() {
        return Ok(DirContent::Format);
    }
    for entry in entries {
        let name = entry.map_err(|e| io_error("read", path, e))?.file_name();
        if !BEFORE_FORMAT.iter().any(|ours| name == *ours) {
            return Err(DataDirError::Foreign { path: path.to_path_buf() });
        }
    }
    Ok(DirContent::Empty)
}

fn lock(path: &Path) -> Result<File, DataDirError> {
    let name = path.join(LOCK);
    let options = File::options().create(true).truncate(false).write(true).mode(0o600).open(&name);
    let file = options.map_err(|e| io_error("open", &name, e))?;
    // Any user who can open the file can hold its lock. An existing file may have a wider mode.
    if let Err(error) = file.set_permissions(fs::Permissions::from_mode(0o600)) {
        tracing::warn!(file = %name.display(), %error, "other users may be able to hold this lock");
    }
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(DataDirError::InUse { path: path.to_path_buf() }),
        Err(TryLockError::Error(error)) => Err(io_error("lock", &name, error)),
    }
}

fn read_format(path: &Path) -> Result<Option<Identity>, DataDirError> {
    let name = path.join(FORMAT);
    let text = match fs::read_to_string(&name) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_error("read", &name, error)),
    };
    let damaged = |why: String| DataDirError::Damaged { path: name.clone(), why };
    // Check the version first: other versions may have other keys.
    let table: toml::Table = text.parse().map_err(|e: toml::de::Error| damaged(e.message().into()))?;
    match table.get("format").and_then(toml::Value::as_integer) {
        Some(version) if (i64::from(FORMAT_VERSION_MIN)..=i64::from(FORMAT_VERSION)).contains(&version) => {}
        Some(found) => return Err(DataDirError::Version { path: path.to_path_buf(), found }),
        None => return Err(damaged("no format version".into())),
    }
    Format::deserialize(table).map(|f| Some(f.into())).map_err(|e| damaged(e.message().into()))
}

/// Reads a token file. Warns if other users have access to it.
pub fn read_token_file(name: &Path) -> Result<Option<Secret>, DataDirError> {
    let token = token_file::read(name).map_err(|error| token_error(name, error))?;
    Ok(token.inspect(|_| token_file::warn_if_exposed(name)))
}

/// The token of a data directory, if it has one.
pub fn read_token(path: &Path) -> Result<Option<Secret>, DataDirError> {
    let name = path.join(TOKEN);
    token_file::read(&name).map_err(|error| token_error(&name, error))
}

fn token_error(name: &Path, error: io::Error) -> DataDirError {
    match input::is_bad_content(&error) {
        true => DataDirError::NoToken { path: name.to_path_buf(), why: error.to_string() },
        false => io_error("read", name, error),
    }
}

/// The keys of the file FORMAT.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Format {
    #[serde(rename = "format")]
    _format: u32,
    cluster: String,
    node: u64,
    object_store: String,
    s3_endpoint: Option<String>,
}

impl From<Format> for Identity {
    fn from(f: Format) -> Identity {
        Identity { cluster: f.cluster, node: NodeId(f.node), object_store: f.object_store, s3_endpoint: f.s3_endpoint }
    }
}

impl Identity {
    fn to_toml(&self) -> String {
        let quoted = |text: &str| toml::Value::String(text.into()).to_string();
        let mut text = format!(
            "format = {FORMAT_VERSION}\ncluster = {}\nnode = {}\nobject_store = {}\n",
            quoted(&self.cluster),
            self.node,
            quoted(&self.object_store)
        );
        if let Some(endpoint) = &self.s3_endpoint {
            text.push_str(&format!("s3_endpoint = {}\n", quoted(endpoint)));
        }
        text
    }
}

/// 128 random bits in hexadecimal.
fn random_id() -> Result<String, DataDirError> {
    let mut bytes = [0; 16];
    let source = Path::new("/dev/urandom");
    File::open(source).and_then(|mut f| f.read_exact(&mut bytes)).map_err(|e| io_error("read", source, e))?;
    Ok(bytes.iter().map(|b| format!("{b:02x}")).collect())
}

pub(crate) fn io_error(action: &'static str, path: &Path, source: io::Error) -> DataDirError {
    let path = path.to_path_buf();
    match source.kind() {
        io::ErrorKind::NotADirectory => DataDirError::NoDirectory { path },
        _ => DataDirError::Io { action, path, source },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORE: &str = "file:///objects";

    fn open(path: &Path) -> Result<DataDir, DataDirError> {
        DataDir::open(path, STORE, None)
    }

    /// The names and contents of the files in a directory.
    fn contents(path: &Path) -> Vec<(PathBuf, Vec<u8>)> {
        let Ok(entries) = fs::read_dir(path) else { return Vec::new() };
        let mut all: Vec<_> = entries.map(|e| e.unwrap().path()).map(|p| (p.clone(), fs::read(p).unwrap())).collect();
        all.sort();
        all
    }

    #[test]
    fn identity_is_unique_and_survives_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b");
        let mut first = open(&path).unwrap();
        first.persist().unwrap();
        let identity = first.identity().clone();
        assert_eq!(identity.cluster.len(), 32);
        assert!(matches!(open(&path), Err(DataDirError::InUse { .. })));
        drop(first);
        assert_eq!(open(&path).unwrap().identity(), &identity);
        let mut other = open(&dir.path().join("c")).unwrap();
        other.persist().unwrap();
        assert_ne!(other.identity().cluster, identity.cluster);
    }

    #[test]
    fn new_directory_is_removed_unless_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new");
        drop(open(&path).unwrap());
        assert!(!path.exists());
        drop(open(dir.path()).unwrap());
        assert_eq!(contents(dir.path()), []);
    }

    #[test]
    fn state_and_log_are_accessible_only_to_the_owner() {
        let dir = tempfile::tempdir().unwrap();
        for start in 0..2 {
            let mut data = open(&dir.path().join("meta")).unwrap();
            data.persist().unwrap();
            for folder in [data.state(), data.log()] {
                assert_eq!(fs::metadata(&folder).unwrap().permissions().mode() & 0o777, 0o700, "start {start}");
                // The mode that older versions set.
                fs::set_permissions(&folder, fs::Permissions::from_mode(0o755)).unwrap();
            }
        }
    }

    #[test]
    fn directory_opens_after_a_crash_before_format_was_written() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(LOCK), "").unwrap();
        fs::write(dir.path().join(FORMAT_PART), "form").unwrap();
        open(dir.path()).unwrap().persist().unwrap();
        open(dir.path()).unwrap();
    }

    #[test]
    fn refused_directory_is_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let text = |format: &str| format!("format = {format}\ncluster = \"c\"\nnode = 1\nobject_store = \"{STORE}\"\n");
        for (file, content, expected) in [
            (FORMAT, text("1"), "has format version 1, this program reads versions 3 to 4"),
            (FORMAT, text("3") + "more = 1\n", "is damaged (unknown field"),
            (FORMAT, text("3").replace("node = 1\n", ""), "is damaged (missing field"),
            (FORMAT, String::new(), "is damaged (no format version"),
            (FORMAT, text("3").replace("file", "s3"), "go back to the first"),
            ("thesis.tex", String::new(), "is not empty and not a Pando data directory"),
        ] {
            let file = dir.path().join(file);
            fs::write(&file, content).unwrap();
            let before = contents(dir.path());
            let error = open(dir.path()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
            let mut after = contents(dir.path());
            after.retain(|(name, _)| !name.ends_with(LOCK));
            assert_eq!(after, before);
            let _ = fs::remove_file(dir.path().join(LOCK));
            fs::remove_file(file).unwrap();
        }
        let file = dir.path().join("file");
        fs::write(&file, "x").unwrap();
        assert!(open(&file).unwrap_err().to_string().contains("name a directory"));
    }

    #[test]
    fn another_store_or_endpoint_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        DataDir::open(dir.path(), "s3://b", Some("http://h:1")).unwrap().persist().unwrap();
        for (url, endpoint) in [("s3://c", Some("http://h:1")), ("s3://b", Some("http://h:2")), ("s3://b", None)] {
            assert!(matches!(DataDir::open(dir.path(), url, endpoint), Err(DataDirError::OtherStore { .. })));
        }
        DataDir::open(dir.path(), "s3://b", Some("http://h:1")).unwrap();
    }

    /// The text is a stored format and must not change.
    #[test]
    fn format_file_matches_golden_text() {
        let identity = Identity {
            cluster: "00ff".into(),
            node: NodeId(1),
            object_store: "s3://b/p".into(),
            s3_endpoint: Some("http://h".into()),
        };
        let golden =
            "format = 4\ncluster = \"00ff\"\nnode = 1\nobject_store = \"s3://b/p\"\ns3_endpoint = \"http://h\"\n";
        assert_eq!(identity.to_toml(), golden);
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FORMAT), golden).unwrap();
        assert_eq!(read_format(dir.path()).unwrap(), Some(identity));
    }
}
