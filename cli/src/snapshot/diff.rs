//! `pando snapshot diff`: prints each difference as soon as it is found.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use anyhow::{Context, ensure};
use pando_client::{Change, Detail, Difference, FileKind};
use serde_json::json;

use super::{created, exists};
use crate::escape;
use crate::output::{Format, null_terminated, with_name};
use crate::place::{Place, SNAPSHOTS};
use crate::tls::Certificates;

/// Prints one line per difference, or one JSON array. Without `after`, compares with the live tree.
pub async fn run(
    directory: &Path,
    before: &OsStr,
    after: Option<&OsStr>,
    certificates: &Certificates,
    format: Format,
) -> anyhow::Result<()> {
    let then = created(&exists(directory, before)?)?;
    if let Some(after) = after {
        ensure!(
            then <= created(&exists(directory, after)?)?,
            "{} is older than {}; name the older one first",
            escape::name(after),
            escape::name(before)
        );
    }
    let top = Place::find(&directory.canonicalize()?, certificates).await?;
    let old = top.below(&Path::new(SNAPSHOTS).join(before)).await?;
    let new = match after {
        Some(after) => top.below(&Path::new(SNAPSHOTS).join(after)).await?,
        None => top.inode,
    };
    let (mut out, mut first, mut failure) = (io::BufWriter::new(io::stdout()), true, Ok(()));
    let mut tell = |found: Difference| {
        let line = match format {
            Format::Text => as_line(&found),
            Format::Json => as_value(&found, first),
            Format::Null => as_fields(&found),
        };
        first = false;
        if failure.is_ok() {
            failure = out.write_all(&line);
        }
    };
    let done = top.meta.diff(old, new, Detail::All, &mut tell).await;
    if format == Format::Json && done.is_ok() {
        failure = failure.and_then(|()| out.write_all(if first { b"[]\n" } else { b"]\n" }));
    }
    let failure = failure.and_then(|()| out.flush());
    top.meta.close().await;
    done.with_context(|| format!("cannot compare {} with {}", directory.display(), escape::name(before)))?;
    match failure {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

/// The sign of a change and its paths. A rename has two, the old one first.
fn parts(found: &Difference) -> (&'static str, Vec<&OsStr>) {
    let path = OsStr::from_bytes(&found.path);
    match &found.change {
        Change::Added => ("+", vec![path]),
        Change::Removed => ("-", vec![path]),
        Change::Changed => ("M", vec![path]),
        Change::RenamedFrom(old) => ("R", vec![OsStr::from_bytes(old), path]),
    }
}

/// A directory ends with a slash.
fn as_line(found: &Difference) -> Vec<u8> {
    let (sign, paths) = parts(found);
    let paths: Vec<String> = paths.into_iter().map(escape::name).collect();
    let end = if found.kind == FileKind::Directory { "/" } else { "" };
    format!("{sign} {}{end}\n", paths.join(" -> ")).into_bytes()
}

fn as_fields(found: &Difference) -> Vec<u8> {
    let (sign, paths) = parts(found);
    null_terminated([OsStr::new(sign)].into_iter().chain(paths))
}

fn as_value(found: &Difference, first: bool) -> Vec<u8> {
    let change = match found.change {
        Change::Added => "added",
        Change::Removed => "removed",
        Change::Changed => "changed",
        Change::RenamedFrom(_) => "renamed",
    };
    let value = json!({ "change": change, "directory": found.kind == FileKind::Directory });
    let mut value = with_name(value, "path", OsStr::from_bytes(&found.path));
    if let Change::RenamedFrom(old) = &found.change {
        value = with_name(value, "from", OsStr::from_bytes(old));
    }
    format!("{}{}", if first { "[" } else { ",\n" }, escape::json(&value)).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_is_formatted_as_text_and_json() {
        let found = |kind, change| Difference { path: b"a/b".to_vec(), kind, change };
        let renamed = found(FileKind::Directory, Change::RenamedFrom(b"c".to_vec()));
        assert_eq!(as_line(&renamed), b"R c -> a/b/\n");
        assert_eq!(as_line(&found(FileKind::File, Change::Added)), b"+ a/b\n");
        let value = String::from_utf8(as_value(&renamed, true)).unwrap();
        assert!(value.starts_with('[') && value.contains(r#""from":"c""#), "{value}");
        assert!(as_value(&renamed, false).starts_with(b",\n"));
    }
}
