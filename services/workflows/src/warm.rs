//! Reads files before a job needs them.
//!
//! The data stays in the mount's local cache, if it has one, and in the kernel's page cache. Or it
//! goes to the members of the mount's cache group.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::Instant;

use pando_types::pando_attributes::{CACHE_GROUP, GroupWarmStep, WARM};
use parking_lot::Mutex;
use rustix::fs::fgetxattr;

use crate::attributes;
use crate::error::{PathContext, Result, WorkflowError};
use crate::file_walk::{FileCounts, FileWalk, OnWalkEvent, VisitPath, WalkWorker, open, search_tree};
use crate::limits::LIST_LINE_BYTES_MAX;
use crate::mount_path::{canonicalize_parent, must_be_mounted};

/// The files to warm. A list has one path below the top per line, and is read in order.
pub enum WarmSelection<'a> {
    /// The whole tree. Files that are deleted in the meantime are skipped.
    Tree,
    /// The list in this file.
    ListFile(&'a Path),
    /// The list from this reader. Progress has no expected total.
    ListReader(&'a mut (dyn Read + Send)),
}

/// Reads the selected files below `top`, `threads` of them in parallel.
pub fn warm(top: &Path, selection: WarmSelection, threads: usize, on_event: OnWalkEvent) -> Result<FileCounts> {
    must_be_mounted(top)?;
    let has_local_cache = attributes::read(top, WARM).is_ok();
    let warm_file = |worker: &mut WalkWorker, path: &Path| {
        let file = open(path, 0)?;
        if has_local_cache {
            // A symbolic link may have led out of the mount.
            let _ = fgetxattr(&file, WARM, &mut [0; 0]);
        }
        worker.read_all(file)
    };
    walk(top, selection, threads, on_event, &warm_file)
}

/// Like [`warm`], but the owners in the cache group fetch the bytes. A pin of 0 s only unpins.
pub fn warm_group(
    top: &Path,
    selection: WarmSelection,
    threads: usize,
    pin_seconds: Option<u32>,
    on_event: OnWalkEvent,
) -> Result<FileCounts> {
    must_be_mounted(top)?;
    match attributes::read(top, CACHE_GROUP) {
        Err(error) if attributes::is_absent(&error) => return Err(WorkflowError::NoCacheGroup(top.into())),
        found => found.context("read", top)?,
    };
    let begun = Instant::now();
    walk(top, selection, threads, on_event, &|worker, path| warm_in_group(worker, path, begun, pin_seconds))
}

fn warm_in_group(worker: &WalkWorker, path: &Path, begun: Instant, pin_seconds: Option<u32>) -> io::Result<()> {
    let file = open(path, 0)?;
    let size = file.metadata()?.len();
    let mut offset = 0;
    let mut unheld_bytes = 0;
    while offset < size {
        let step = GroupWarmStep { offset, running_ms: begun.elapsed().as_millis() as u64, pin_seconds };
        let result = attributes::warm_in_group(&file, step).map_err(|error| {
            io::Error::new(error.kind(), format!("the cache group cannot fetch it: {error}; see the mount's log"))
        })?;
        // The file has shrunk.
        if result.end <= offset {
            break;
        }
        worker.count_bytes(result.end - offset - result.unheld_bytes);
        unheld_bytes += result.unheld_bytes;
        offset = result.end;
    }
    if unheld_bytes > 0 {
        return Err(io::Error::other(format!(
            "the cache group has no space for {unheld_bytes} of its bytes, or no member answers; see `pando top`"
        )));
    }
    Ok(())
}

fn walk(
    top: &Path,
    selection: WarmSelection,
    threads: usize,
    on_event: OnWalkEvent,
    warm_file: &(dyn Fn(&mut WalkWorker, &Path) -> io::Result<()> + Sync),
) -> Result<FileCounts> {
    let skip_missing = matches!(selection, WarmSelection::Tree);
    let read = |is_repeatable, search: &(dyn Fn(VisitPath) -> io::Result<()> + Sync)| {
        FileWalk { threads, skip_missing, is_repeatable, on_event }.run(search, warm_file)
    };
    match selection {
        WarmSelection::Tree => read(true, &|visit| search_tree(top, visit)).context("read", top),
        WarmSelection::ListFile(list) => {
            read(list.is_file(), &|visit| search_list(File::open(list)?, top, visit)).context("read the list", list)
        }
        WarmSelection::ListReader(reader) => {
            let reader = Mutex::new(reader);
            read(false, &|visit| search_list(&mut *reader.lock(), top, visit)).context("read the list for", top)
        }
    }
}

/// Visits the path below `top` that each line names.
fn search_list(list: impl Read, top: &Path, visit: VisitPath) -> io::Result<()> {
    let (mut lines, mut line) = (BufReader::new(list), Vec::new());
    for number in 1u64.. {
        line.clear();
        if lines.by_ref().take(LIST_LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line)? == 0 {
            break;
        }
        let name = line.strip_suffix(b"\n").unwrap_or(&line);
        if name.contains(&0) {
            let message =
                format!("line {number} has a NUL byte, as UTF-16 has; save the list as UTF-8, one path a line");
            return Err(io::Error::other(message));
        }
        // A list with CR line ends is one line without a line feed.
        let is_whole_list = number == 1 && name == line;
        if is_whole_list && name.trim_ascii().contains(&b'\r') && !top.join(OsStr::from_bytes(name)).exists() {
            return Err(io::Error::other("its lines end with CR alone; save it with LF or CRLF line ends"));
        }
        if name.len() > LIST_LINE_BYTES_MAX {
            let message = format!("line {number} is longer than {LIST_LINE_BYTES_MAX} bytes; give one path a line");
            return Err(io::Error::other(message));
        }
        let Some(path) = listed_path(top, name) else { continue };
        if is_outside(top, &path) {
            let message = format!("line {number} leads out of {}; list only paths below it", top.display());
            return Err(io::Error::other(message));
        }
        if !visit(path) {
            break;
        }
    }
    Ok(())
}

/// Whether an absolute path or `..` leads to a file outside `top`. Symbolic links below `top` may
/// lead anywhere, as data sets are often made of them.
fn is_outside(top: &Path, path: &Path) -> bool {
    if path.strip_prefix(top).is_ok_and(|below| below.components().all(|name| name != Component::ParentDir)) {
        return false;
    }
    // A path that does not exist is reported as a file that cannot be read.
    match (canonicalize_parent(path), top.canonicalize()) {
        (Ok(path), Ok(top)) => !path.starts_with(top),
        _ => false,
    }
}

/// The path that a line names, or `None` for a blank line or a comment. A byte order mark, a
/// carriage return, spaces around the name and a leading `#` are part of it if such a file exists.
fn listed_path(top: &Path, line: &[u8]) -> Option<PathBuf> {
    let plain = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line);
    let plain = plain.strip_suffix(b"\r").unwrap_or(plain);
    let trimmed = plain.trim_ascii();
    let path = |name: &[u8]| top.join(OsStr::from_bytes(name));
    let mut exact = [line, plain].into_iter().filter(|name| *name != trimmed).map(path);
    if let Some(found) = exact.find(|path| path.exists()) {
        return Some(found);
    }
    if trimmed.is_empty() || (trimmed.starts_with(b"#") && !path(trimmed).exists()) {
        return None;
    }
    Some(path(trimmed))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory with `outside`, `top/a` and `top/#b`.
    fn tree() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("top")).unwrap();
        for name in ["outside", "top/a", "top/#b"] {
            File::create(dir.path().join(name)).unwrap();
        }
        dir
    }

    fn listed(top: &Path, list: &str) -> io::Result<Vec<PathBuf>> {
        let paths = Mutex::new(Vec::new());
        search_list(list.as_bytes(), top, &mut |path| {
            paths.lock().push(path);
            true
        })?;
        Ok(paths.into_inner())
    }

    #[test]
    fn comment_is_skipped_unless_a_file_has_that_name() {
        let dir = tree();
        let top = dir.path().join("top");
        assert_eq!(listed(&top, "# epoch 1\na\n  #c\r\n#b\n").unwrap(), [top.join("a"), top.join("#b")]);
    }

    #[test]
    fn path_outside_the_top_is_refused_with_its_line() {
        let dir = tree();
        let top = dir.path().join("top");
        assert_eq!(listed(&top, &format!("{}/a\n../top/a\n./a\n", top.display())).unwrap().len(), 3);
        for line in ["../outside", "..", dir.path().join("outside").to_str().unwrap()] {
            let error = listed(&top, &format!("a\n{line}\n")).unwrap_err().to_string();
            assert!(error.starts_with("line 2 leads out of"), "{line}: {error}");
        }
    }
}
