//! `pando snapshot diff`: prints each difference as soon as it is found.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use pando_client::{Change, Difference, FileKind};
use pando_workflows::diff::diff;
use serde_json::json;

use crate::output::{ListFormat, escape, null_terminated, with_name};
use crate::tls::TlsFlag;

/// Prints one line per difference, or one JSON array. Without `after`, compares with the live tree.
pub async fn run(
    directory: &Path,
    before: &OsStr,
    after: Option<&OsStr>,
    certificates: &TlsFlag,
    format: ListFormat,
) -> anyhow::Result<()> {
    let (mut out, mut first, mut written) = (io::BufWriter::new(io::stdout()), true, Ok(()));
    let mut print = |difference: Difference| {
        let line = match format {
            ListFormat::Text => as_line(&difference),
            ListFormat::Json => as_value(&difference, first),
            ListFormat::Null => as_fields(&difference),
        };
        first = false;
        if written.is_ok() {
            written = out.write_all(&line);
        }
    };
    let done = diff(directory, before, after, certificates.read()?.as_ref(), &mut print).await;
    if format == ListFormat::Json && done.is_ok() {
        written = written.and_then(|()| out.write_all(if first { b"[]\n" } else { b"]\n" }));
    }
    let written = written.and_then(|()| out.flush());
    done?;
    match written {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

/// The sign of a change and its paths. A rename has two, the old one first.
fn parts(difference: &Difference) -> (&'static str, Vec<&OsStr>) {
    let path = OsStr::from_bytes(&difference.path);
    match &difference.change {
        Change::Added => ("+", vec![path]),
        Change::Removed => ("-", vec![path]),
        Change::Changed => ("M", vec![path]),
        Change::RenamedFrom(old) => ("R", vec![OsStr::from_bytes(old), path]),
    }
}

/// A directory ends with a slash.
fn as_line(difference: &Difference) -> Vec<u8> {
    let (sign, paths) = parts(difference);
    let paths: Vec<String> = paths.into_iter().map(escape::name).collect();
    let end = if difference.kind == FileKind::Directory { "/" } else { "" };
    format!("{sign} {}{end}\n", paths.join(" -> ")).into_bytes()
}

fn as_fields(difference: &Difference) -> Vec<u8> {
    let (sign, paths) = parts(difference);
    null_terminated([OsStr::new(sign)].into_iter().chain(paths))
}

fn as_value(difference: &Difference, first: bool) -> Vec<u8> {
    let change = match difference.change {
        Change::Added => "added",
        Change::Removed => "removed",
        Change::Changed => "changed",
        Change::RenamedFrom(_) => "renamed",
    };
    let value = json!({ "change": change, "directory": difference.kind == FileKind::Directory });
    let mut value = with_name(value, "path", OsStr::from_bytes(&difference.path));
    if let Change::RenamedFrom(old) = &difference.change {
        value = with_name(value, "from", OsStr::from_bytes(old));
    }
    format!("{}{}", if first { "[" } else { ",\n" }, escape::json(&value)).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_is_formatted_as_text_and_json() {
        let difference = |kind, change| Difference { path: b"a/b".to_vec(), kind, change };
        let renamed = difference(FileKind::Directory, Change::RenamedFrom(b"c".to_vec()));
        assert_eq!(as_line(&renamed), b"R c -> a/b/\n");
        assert_eq!(as_line(&difference(FileKind::File, Change::Added)), b"+ a/b\n");
        let value = String::from_utf8(as_value(&renamed, true)).unwrap();
        assert!(value.starts_with('[') && value.contains(r#""from":"c""#), "{value}");
        assert!(as_value(&renamed, false).starts_with(b",\n"));
    }
}
