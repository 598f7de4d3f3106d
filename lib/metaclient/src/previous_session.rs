//! The session file, through which a process ends the session of a crashed predecessor. Other
//! clients then need not wait for its leases and locks to expire.
//!
//! The file holds a random client key and the latest session id. Opening a session with the key
//! ends the previous one at shard 0, even if its id was never written. The id ends it at the other
//! shards. Invariant: only one process uses a file at a time.

use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use pando_types::SessionId;

#[derive(Clone)]
pub(crate) struct SessionFile {
    path: PathBuf,
    /// Never 0, which stands for a client without a session file.
    pub(crate) client_key: u64,
}

impl SessionFile {
    /// Reads or creates the file. Also returns the previous session, if the file names one.
    pub(crate) fn open(path: &Path) -> (SessionFile, Option<SessionId>) {
        let text = std::fs::read_to_string(path).unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                let file = path.display();
                tracing::warn!(%file, %error, "cannot read the session file; the previous session lasts until it expires");
            }
            String::new()
        });
        let mut numbers = text.split_whitespace().filter_map(|number| number.parse().ok());
        let client_key = numbers.next().filter(|key| *key != 0).unwrap_or_else(|| RandomState::new().hash_one(0) | 1);
        let file = SessionFile { path: path.to_owned(), client_key };
        let previous = numbers.next().map(SessionId).filter(|session| *session != SessionId::LEADER);
        if previous.is_none() {
            file.write(SessionId::LEADER);
        }
        (file, previous)
    }

    /// Records a session for the next process.
    pub(crate) fn write(&self, session: SessionId) {
        let new = self.path.with_extension("new");
        let written = std::fs::write(&new, format!("{} {}", self.client_key, session.0));
        if let Err(error) = written.and_then(|()| std::fs::rename(new, &self.path)) {
            let file = self.path.display();
            tracing::warn!(%file, %error, "cannot write the session file; after a crash, locks stay held for half a minute");
        }
    }
}
