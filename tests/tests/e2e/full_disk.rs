//! Other programs fill the disk of the data directory or of the store. Also the output of `df`.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use pando_tests::bytes::seeded;
use pando_tests::pando::{DEADLINE, Options, Pando, plain_dir, run, scratch, wait_for};
use pando_tests::sys;

use crate::faults::{SmallDisk, one_sentence};
use crate::{refused, same};

fn on_small_disk(test: impl FnOnce(&mut Pando, &SmallDisk)) {
    if plain_dir().is_some() || !sys::is_root() {
        return;
    }
    let scratch = scratch();
    let disk = SmallDisk::new(scratch.path().join("disk"), 96 << 20);
    test(&mut Pando::up_with(Options { data: Some(disk.0.join("data")), ..Options::default() }), &disk);
}

/// Fills the disk completely.
fn fill(disk: &SmallDisk) {
    let mut file = File::options().create(true).append(true).open(disk.0.join("other")).unwrap();
    for length in [1 << 20, 4096] {
        while file.write_all(&vec![1; length]).is_ok() {}
    }
}

/// Runs `fill` after taking from a server the space that its databases have preallocated, which
/// would hide the full disk for thousands of changes.
pub fn fill_under_server<T>(pid: u32, data: &Path, fill: impl FnOnce() -> T) -> T {
    sys::signal(pid, libc::SIGSTOP).unwrap();
    let threads = format!("/proc/{pid}/task");
    wait_for("a stopped server", DEADLINE, || {
        let mut states =
            fs::read_dir(&threads).ok()?.flatten().map(|task| fs::read_to_string(task.path().join("stat")));
        states.all(|state| state.is_ok_and(|state| state.contains(") T "))).then_some(())
    });
    for entry in ["log/entries", "state"].iter().flat_map(|name| fs::read_dir(data.join(name)).unwrap()) {
        if let Ok(file) = File::options().write(true).open(entry.unwrap().path()) {
            file.set_len(file.metadata().unwrap().len()).unwrap();
        }
    }
    let filled = fill();
    sys::signal(pid, libc::SIGCONT).unwrap();
    filled
}

#[test]
fn full_disk_allows_starting_reading_and_deleting() {
    on_small_disk(|pando, disk| {
        fs::write(pando.path("kept"), seeded(1, 100_000)).unwrap();
        fs::write(pando.path("large"), vec![1; 44 << 20]).unwrap();
        pando.kill();
        fill(disk);
        pando.fsck();
        for _ in 0..2 {
            pando.stop();
            fill(disk);
            pando.start();
            same(&fs::read(pando.path("kept")).unwrap(), &seeded(1, 100_000));
            let written = File::create(pando.path("new")).and_then(|mut file| {
                file.write_all(&seeded(2, 1 << 20))?;
                sys::close(file)
            });
            refused(written, libc::ENOSPC);
        }
        fs::remove_file(pando.path("large")).unwrap();
        wait_for("room for a new file", DEADLINE, || {
            let mut file = File::create(pando.path("new")).ok()?;
            file.write_all(&seeded(2, 1 << 20)).and_then(|()| sys::close(file)).ok()
        });
        pando.fsck();
    });
}

#[test]
fn running_server_deletes_files_after_its_disk_was_filled() {
    on_small_disk(|pando, disk| {
        let files: Vec<_> = (0..200).map(|n| pando.path(format!("{n:0200}"))).collect();
        files.iter().for_each(|path| drop(File::create(path).unwrap()));
        fill_under_server(pando.pid().unwrap(), &pando.data().join("meta"), || fill(disk));
        files.iter().try_for_each(fs::remove_file).unwrap();
        File::open(pando.mount()).unwrap().sync_all().unwrap();
        assert!(pando.log().contains("uses its reserve"), "{}", pando.log());
        pando.fsck();
    });
}

#[test]
fn full_disk_without_a_reserve_says_how_much_to_free() {
    on_small_disk(|pando, disk| {
        fs::write(pando.path("kept"), "content").unwrap();
        pando.stop();
        fs::remove_file(pando.data().join("meta/RESERVE")).unwrap();
        fill(disk);
        let said = one_sentence(&run(pando.command(), DEADLINE), 1);
        assert!(said.contains("free 12 MiB there"), "{said}");
        sys::tmpfs(&disk.0, (96 + 12) << 20, true).unwrap();
        pando.start();
        assert_eq!(fs::read(pando.path("kept")).unwrap(), b"content");
    });
}

#[test]
fn df_counts_only_the_files_as_used() {
    on_small_disk(|pando, disk| {
        fs::write(disk.0.join("other"), vec![1; 8 << 20]).unwrap();
        let used = || sys::statvfs(pando.mount()).map(|df| (df.f_blocks - df.f_bfree) * df.f_frsize).unwrap();
        assert_eq!(used(), 0);
        fs::write(pando.path("file"), vec![1; 4 << 20]).unwrap();
        wait_for("the file in df", DEADLINE, || (used() == 4 << 20).then_some(()));
    });
}
