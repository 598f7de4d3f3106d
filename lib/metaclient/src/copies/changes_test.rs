//! When the attributes that come with a reply are asked for, and when they are used.

use std::time::Instant;

use pando_types::command::{Rename, RenameMode};
use pando_types::request::{GetAttr, Response};
use pando_types::{FileName, ShardId, Timestamp};

use super::*;
use crate::copies::CopyContext;
use crate::leases::Moment;

const DIRECTORY: InodeId = InodeId(7);

fn attr(size: u64) -> Attr {
    let time = Timestamp(0);
    Attr {
        inode: DIRECTORY,
        kind: FileKind::Directory,
        mode: 0o755,
        nlink: 2,
        uid: 0,
        gid: 0,
        rdev: 0,
        size,
        allocated: 0,
        atime: time,
        mtime: time,
        ctime: time,
        version: 0,
    }
}

fn table() -> Mutex<CopyTable> {
    let table = Mutex::<CopyTable>::default();
    table.lock().set_attr(CopyKey::live(DIRECTORY), &attr(9), Instant::now());
    table
}

fn unlink() -> Command {
    Command::Unlink { parent: DIRECTORY, name: FileName::new(b"name").unwrap(), unheld: None }
}

fn finish(change: OwnChange<'_>, size: u64) {
    change.keep_directories(&[attr(size)], Fetched { since: Moment::FIRST, at: Instant::now() });
}

/// The directory's size, if no request is needed for it.
fn stat(table: &Mutex<CopyTable>, has_lease: bool) -> Option<u64> {
    let context = CopyContext {
        covers: &|_, _| has_lease,
        shard_of: &|_| ShardId(0),
        grants_leases: &|_| true,
        now: Instant::now(),
        cluster_time: Timestamp(0),
    };
    let answer = table.lock().answer(&context, CopyKey::live(DIRECTORY), &GetAttr.into()).ok()?;
    let Ok(Response::Attr(attr)) = answer else { panic!("{answer:?}") };
    Some(attr.own.size)
}

#[test]
fn attributes_are_wanted_only_if_they_are_read_between_changes() {
    let table = table();
    let is_wanted = || OwnChange::begin(&table, &unlink()).wants_directories(&unlink());
    assert!(!is_wanted());
    assert_eq!(stat(&table, true), None);
    assert!(is_wanted());
    assert!(!is_wanted());
}

#[test]
fn attributes_of_a_reply_last_until_the_next_change_or_the_end_of_the_lease() {
    let table = table();
    finish(OwnChange::begin(&table, &unlink()), 8);
    assert_eq!(stat(&table, true), Some(8));
    assert_eq!(stat(&table, false), None);
    drop(OwnChange::of_inode(&table, DIRECTORY));
    assert_eq!(stat(&table, true), None);
    assert_eq!(table.lock().attr_since_own_change(DIRECTORY, Instant::now()), None);
}

#[test]
fn attributes_are_not_kept_if_another_change_overlaps() {
    let table = table();
    let [first, second] = [(); 2].map(|()| OwnChange::begin(&table, &unlink()));
    finish(first, 8);
    assert_eq!(stat(&table, true), None);
    finish(second, 8);
    assert_eq!(stat(&table, true), None);
}

#[test]
fn attributes_of_an_empty_directory_are_not_kept() {
    let table = table();
    finish(OwnChange::begin(&table, &unlink()), 0);
    assert_eq!(stat(&table, true), None);
}

#[test]
fn rename_in_one_directory_counts_as_one_change_of_it() {
    let table = table();
    let [name, new_name] = [b"old", b"new"].map(|name| FileName::new(name).unwrap());
    let mode = RenameMode::Replace;
    let rename = Rename { parent: DIRECTORY, name, new_parent: DIRECTORY, new_name, mode, unheld: None };
    finish(OwnChange::begin(&table, &Command::Rename(rename)), 9);
    assert_eq!(stat(&table, true), Some(9));
}
