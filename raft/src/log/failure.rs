//! Remembers the first failure of the log.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Remembers the first failure of the log.
pub(crate) struct LogFailure {
    dir: PathBuf,
    first: OnceLock<String>,
}

impl LogFailure {
    pub fn new(dir: &Path) -> LogFailure {
        LogFailure { dir: dir.to_owned(), first: OnceLock::new() }
    }

    /// The first failure as a sentence for the operator.
    pub fn message(&self) -> Option<&str> {
        self.first.get().map(String::as_str)
    }

    pub fn check(&self) -> io::Result<()> {
        match self.message() {
            None => Ok(()),
            Some(message) => Err(io::Error::other(message)),
        }
    }

    /// Records a failure. All later calls of the log fail with the first recorded cause.
    pub fn record(&self, cause: &dyn Display) -> io::Error {
        let message = self.first.get_or_init(|| {
            let message = format!(
                "the raft log in {} failed ({cause}) and accepts nothing until it is opened again; check that disk",
                self.dir.display()
            );
            tracing::error!("{message}");
            message
        });
        io::Error::other(message.clone())
    }

    /// The error for a record that cannot be decoded. It stops only the record's group.
    pub fn corrupt(&self, what: &dyn Display) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, format!("the raft log in {} is damaged: {what}", self.dir.display()))
    }

    pub fn stopped(&self) -> io::Error {
        self.check().err().unwrap_or_else(|| io::Error::other("the raft log is closed"))
    }
}
