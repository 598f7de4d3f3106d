//! When a filter is loaded, and what ends it.

use pando_types::command::{Rename, RenameMode};
use pando_types::{Attr, FileKind, ShardId, Timestamp};
use parking_lot::Mutex;

use super::*;
use crate::copies::changes::OwnChange;
use crate::leases::Moment;

const DIRECTORY: InodeId = InodeId(7);

struct Mount {
    table: Mutex<CopyTable>,
    has_lease: bool,
}

fn name(text: &str) -> FileName {
    FileName::new(text.as_bytes()).unwrap()
}

fn rename_to(new: &str) -> Command {
    let (parent, mode) = (DIRECTORY, RenameMode::Replace);
    Command::Rename(Rename { parent, name: name("old"), new_parent: parent, new_name: name(new), mode, unheld: None })
}

impl Mount {
    /// Has renamed a file in a directory with so many names.
    fn new(size: u64) -> Mount {
        let time = Timestamp(0);
        let attr = Attr {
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
        };
        let mount = Mount { table: Mutex::default(), has_lease: true };
        mount.table.lock().set_attr(CopyKey::live(DIRECTORY), &attr, Instant::now());
        mount.send(&rename_to("first"));
        mount
    }

    fn send(&self, command: &Command) -> OwnChange<'_> {
        OwnChange::begin(&self.table, command)
    }

    fn with<T>(&self, visit: impl FnOnce(&mut CopyTable, &CopyContext<'_>) -> T) -> T {
        let context = CopyContext {
            covers: &|_, _| self.has_lease,
            shard_of: &|_| ShardId(0),
            grants_leases: &|_| true,
            now: Instant::now(),
            cluster_time: Timestamp(0),
        };
        visit(&mut self.table.lock(), &context)
    }

    /// Misses names until a filter begins. Returns how many, unless they are over 2,000.
    fn miss(&self) -> Option<(u64, Fetched)> {
        let fetched = Fetched { since: Moment::FIRST, at: Instant::now() };
        let misses = (1..=2000).find(|_| self.with(|table, context| table.begin_filter(context, DIRECTORY, fetched)));
        misses.map(|misses| (misses, fetched))
    }

    fn load(&self) -> u64 {
        let (misses, fetched) = self.miss().unwrap();
        self.table.lock().extend_filter(DIRECTORY, fetched, [&name("first")], true);
        misses
    }

    fn is_absent(&self, text: &str) -> bool {
        self.with(|table, context| table.is_absent(context, DIRECTORY, &name(text)))
    }
}

#[test]
fn filter_has_the_listed_names_and_those_added_since_its_load_began() {
    let mount = Mount::new(2);
    let (_, fetched) = mount.miss().unwrap();
    assert!(mount.table.lock().extend_filter(DIRECTORY, fetched, [&name("first")], false));
    mount.send(&rename_to("during"));
    assert!(!mount.is_absent("other"), "a page is missing");
    assert!(!mount.table.lock().extend_filter(DIRECTORY, fetched, [&name("last")], true));
    let _running = mount.send(&rename_to("after"));
    let absent = ["first", "during", "last", "after", "other"].map(|name| mount.is_absent(name));
    assert_eq!(absent, [false, false, false, false, true]);
}

#[test]
fn filter_ends_with_its_lease_and_with_any_other_change() {
    let ends: [fn(&mut Mount); 3] = [
        |mount| mount.has_lease = false,
        |mount| drop(mount.send(&Command::Adopt { directory: DIRECTORY })),
        |mount| drop(OwnChange::of_inode(&mount.table, DIRECTORY)),
    ];
    for end in ends {
        let mut mount = Mount::new(2);
        mount.load();
        assert!(mount.is_absent("other"));
        end(&mut mount);
        assert!(!mount.is_absent("other"));
    }
}

#[test]
fn filter_does_not_begin_during_a_change() {
    let mount = Mount::new(2);
    let running = mount.send(&rename_to("unlisted"));
    assert!(mount.miss().is_none());
    drop(running);
    assert!(mount.miss().is_some());
}

#[test]
fn large_directory_and_loads_in_vain_need_more_misses() {
    assert_eq!(Mount::new(12_800).load(), 100);
    assert!(Mount::new(100_000).miss().is_none());
    let mount = Mount::new(2);
    let misses = [(); 3].map(|()| {
        mount.table.lock().filters.drop_filter(DIRECTORY);
        mount.load()
    });
    assert_eq!(misses, [4, 16, 64]);
}
