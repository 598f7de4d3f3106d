//! A server's data directory: its lock, its token and its first start.
//!
//! ```text
//! FORMAT   versions, feature level, ids and object store (`server/format_file.rs`)
//! TOKEN    the secret that a new node needs to join; readable only by its owner
//! FOUNDING empty; exists until the cluster that this directory founds has its first map
//! LOCK     empty; held by flock while a server runs
//! MAP      the last shard map that this node knew (`server/last_map.rs`)
//! BUCKET   the S3 endpoint at which the cluster's bucket was last found (`server/store.rs`)
//! OWNER    the last mark that this directory has put into the store (`server/ownership.rs`)
//! RESERVE  empty, with disk space for a start on a full disk (`server/reserve.rs`)
//! RESTORING empty; a backup is being restored into the directory (`server/restore/target.rs`)
//! SETTINGS the backup keys of earlier starts (`server/backup_keys.rs`)
//! SWAP     empty; recovered databases are replacing the old ones (`server/recovery/swap.rs`)
//! state/   the state database      log/   the Raft log
//! ```
//! Invariants: a refused directory is unchanged; a directory without FORMAT holds no data.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pando_types::request::Secret;
use pando_types::{NodeId, Release, input};

use super::format_file::{FormatFile, store_name};
pub use super::format_file::{Identity, recorded};
use super::{last_map, small_file, token_file};

const FORMAT_PART: &str = "FORMAT.part";
const LOCK: &str = "LOCK";
/// The worker of `pando up` holds the lock for a moment after its keeper has been killed.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(1);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);
pub(super) const TOKEN: &str = "TOKEN";
const FOUNDING: &str = "FOUNDING";
/// `pando up` keeps the data directory and the object store side by side, under these names.
const META: &str = "meta";
const OBJECTS: &str = "objects";
/// The files that an interrupted first start may leave behind, and the folder of a new ext4 disk.
const BEFORE_FORMAT: [&str; 5] = [LOCK, FORMAT_PART, TOKEN, FOUNDING, "lost+found"];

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
    #[error("a part of the path {path} is not a directory; name a directory for the data, or a new name for one")]
    NoDirectory {
        /// The path that was accessed.
        path: PathBuf,
    },
    /// A token file does not contain a token.
    #[error("{path} holds no token ({why}); put into it what `pando node token` prints on a node of the cluster")]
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
    /// A later program has raised the directory's format or feature level.
    #[error("the data directory {path} needs {needs}, and this is Pando {}; upgrade Pando", Release::CURRENT)]
    TooNew {
        /// The data directory.
        path: PathBuf,
        /// The program that can open it.
        needs: String,
    },
    /// The directory is older than the first release.
    #[error("the data directory {path} has format {format}, which no release reads; use the Pando that made it")]
    TooOld {
        /// The data directory.
        path: PathBuf,
        /// Its version.
        format: i64,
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
        "the files of {path} are stored in {recorded}, but {configured} is configured; go back to the first, and \
         run `pando cluster move-store` if the store has moved"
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

/// A locked data directory. Dropping it releases the lock, and removes a new directory on which
/// [`DataDir::persist`] was not called.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    format: Arc<FormatFile>,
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
        let found = recorded(path)?;
        let is_fresh = found.is_none();
        let mut identity = match found {
            Some(identity) => identity,
            None => Identity::new(random_id()?, NodeId(1), object_store.into(), s3_endpoint.map(Into::into)),
        };
        if let Some(url) = moved_store(path, &identity) {
            identity.set_store(url, None);
        }
        let token = match read_token_file(&path.join(TOKEN))? {
            Some(token) => token,
            None => Secret(random_id()?),
        };
        let founding = is_fresh || path.join(FOUNDING).exists();
        let format = Arc::new(FormatFile::new(path, identity));
        let dir = DataDir { path: path.to_path_buf(), format, token, founding, is_fresh, created, _lock: lock };
        dir.check_store(object_store, s3_endpoint)?;
        Ok(dir)
    }

    /// Whether the identity is not on disk yet.
    pub fn is_fresh(&self) -> bool {
        self.is_fresh
    }

    /// Gives a new directory the identity and token of a node that has joined a cluster.
    pub fn join(&mut self, identity: Identity, token: Secret) {
        (self.format, self.token, self.founding) = (Arc::new(FormatFile::new(&self.path, identity)), token, false);
    }

    /// Gives a new directory the token of the cluster that it founds.
    pub(super) fn set_token(&mut self, token: Secret) {
        assert!(self.is_fresh, "a cluster keeps its token");
        self.token = token;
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
        small_file::remove(&name).map_err(|e| io_error("remove", &name, e))
    }

    /// The secret that a new node needs to join.
    pub fn token(&self) -> &Secret {
        &self.token
    }

    /// The cluster and node that the directory belongs to.
    pub fn identity(&self) -> Identity {
        self.format.identity()
    }

    /// The file FORMAT. It may be changed only after [`DataDir::persist`].
    pub(super) fn format(&self) -> Arc<FormatFile> {
        self.format.clone()
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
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
    pub(super) fn make_private(&self) -> Result<(), DataDirError> {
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
            self.format.update(|_| ())?;
            return self.make_private();
        }
        match self.founding {
            true => drop(File::create(self.path.join(FOUNDING)).map_err(|e| io_error("create", &self.path, e))?),
            false => self.remove_founding()?,
        }
        self.format.update(|_| ())?;
        // The directory's own name must be durable too.
        let synced = self.path.canonicalize().and_then(|path| small_file::sync_parent(&path));
        synced.map_err(|e| io_error("sync", &self.path, e))?;
        self.is_fresh = false;
        self.make_private()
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
        // Without a configured store, the recorded one or that of the joined cluster applies.
        if object_store.is_empty() {
            return Ok(());
        }
        let (identity, configured) = (self.identity(), store_name(object_store, s3_endpoint));
        let recorded = identity.store_name();
        if recorded == configured {
            return Ok(());
        }
        if identity.former_stores.contains(&configured) {
            tracing::warn!(from = configured, to = recorded, "the object store has moved; the new one is used");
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

/// The URL of the folder `objects` beside a data directory, if `pando up` would use that folder.
pub(super) fn own_store(path: &Path) -> Option<String> {
    let path = path.canonicalize().ok().filter(|path| path.ends_with(META))?;
    Some(format!("file://{}", path.with_file_name(OBJECTS).to_str()?))
}

/// The new URL of a store that has moved together with the data directory. A store that other
/// nodes use too can only be moved for all of them.
fn moved_store(path: &Path, identity: &Identity) -> Option<String> {
    let was_beside =
        identity.object_store.starts_with("file://") && Path::new(&identity.object_store).ends_with(OBJECTS);
    let own =
        own_store(path).filter(|_| was_beside && !identity.store_is_outside && !last_map::has_other_nodes(path))?;
    let has_cluster = Path::new(own.strip_prefix("file://")?).join(&identity.cluster).is_dir();
    (has_cluster && own != identity.object_store).then_some(own)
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
    if recorded(path)?.is_some() {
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
    let began = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if began.elapsed() < RELEASE_TIME_MAX => {
                std::thread::sleep(RELEASE_POLL_INTERVAL)
            }
            Err(TryLockError::WouldBlock) => return Err(DataDirError::InUse { path: path.to_path_buf() }),
            Err(TryLockError::Error(error)) => return Err(io_error("lock", &name, error)),
        }
    }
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

/// 128 random bits in hexadecimal.
pub(super) fn random_id() -> Result<String, DataDirError> {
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

    const FORMAT: &str = super::super::format_file::NAME;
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
        let identity = first.identity();
        assert_eq!(identity.cluster.len(), 32);
        assert!(matches!(open(&path), Err(DataDirError::InUse { .. })));
        drop(first);
        assert_eq!(open(&path).unwrap().identity(), identity);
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
            (FORMAT, text("1"), "has format 1, which no release reads"),
            (FORMAT, text("99"), "needs a later version"),
            (FORMAT, text("5"), "is damaged (its level does not fit"),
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

    #[test]
    fn directory_that_has_separate_store_with_its_store_uses_the_store_beside_it() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| dir.path().canonicalize().unwrap().join(name));
        let url = |top: &Path| format!("file://{}/objects", top.display());
        let mut first = DataDir::open(&old.join(META), &url(&old), None).unwrap();
        first.persist().unwrap();
        let cluster = first.identity().cluster;
        drop(first);
        fs::rename(&old, &new).unwrap();
        let store = || DataDir::open(&new.join(META), &url(&old), None).unwrap().identity().object_store;
        assert_eq!(store(), url(&old), "the store has not come along");
        fs::create_dir_all(new.join(OBJECTS).join(cluster)).unwrap();
        assert_eq!(store(), url(&new));
        let format = FormatFile::new(&new.join(META), recorded(&new.join(META)).unwrap().unwrap());
        format.update(|identity| identity.store_is_outside = true).unwrap();
        assert_eq!(store(), url(&old), "the folder beside it is an outdated copy");
    }
}
