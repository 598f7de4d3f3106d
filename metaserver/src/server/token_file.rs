//! Reads a file with the token that lets nodes join a cluster.
//!
//! Not here: checking a token (`placement/membership.rs`). Invariant: no message quotes the
//! content.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use pando_types::input;
use pando_types::limits::TOKEN_FILE_BYTES_MAX;
use pando_types::request::Secret;

/// The token without the white space around it. None if the file is missing or empty.
pub(crate) fn read(path: &Path) -> io::Result<Option<Secret>> {
    let text = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => input::read_text(opened?, TOKEN_FILE_BYTES_MAX)?,
    };
    let token = text.trim();
    Ok((!token.is_empty()).then(|| Secret(token.to_owned())))
}

/// Warns if other users have access to the file. It is not refused, since secret volumes of
/// containers are read-only and have such modes by default.
pub(crate) fn warn_if_exposed(path: &Path) {
    if path.metadata().is_ok_and(|found| found.is_file() && !input::is_private(found.uid(), found.mode() & 0o666)) {
        let path = path.display();
        tracing::warn!("other users can read or change the token in {path}; run: chmod 600 {path}");
    }
}
