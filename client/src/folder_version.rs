//! The version of the layout of a cache or staging folder: a number in its file VERSION.
//!
//! A folder without that file has version 1, as 0.1.0 made it. A release with another layout writes
//! the file before anything else.

use std::fs::File;
use std::io;
use std::path::Path;

use pando_types::{Format, input};

const NAME: &str = "VERSION";
const BYTES_MAX: usize = 64;

/// If this program does not know the folder's layout: a sentence that says so.
pub(crate) fn unknown(folder: &Path, format: Format) -> io::Result<Option<String>> {
    let text = match File::open(folder.join(NAME)).and_then(|file| input::read_text(file, BYTES_MAX)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if input::is_bad_content(&error) => String::new(),
        Err(error) => return Err(error),
    };
    Ok(match text.trim().parse() {
        Ok(number) => format.version(number).err().map(|error| format!("the {error}")),
        Err(_) => Some(format!("the file {NAME} of the {} holds no version", format.name())),
    })
}
