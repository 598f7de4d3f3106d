//! Other programs fill the disk of the data directory or of the store. Also the output of `df`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pando_tests::bytes::seeded;
use pando_tests::cluster::Cluster;
use pando_tests::needs;
use pando_tests::pando::{DEADLINE, Options, Pando, run, scratch, text, wait_for};
use pando_tests::sys;

use crate::failures::faults::{SmallDisk, assert_one_line_error, is_full_or_failed};
use crate::{assert_errno, assert_same_bytes};

fn on_small_disk(test: impl FnOnce(&mut Pando, &SmallDisk)) {
    needs::pando();
    needs::root();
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
            assert_same_bytes(&fs::read(pando.path("kept")).unwrap(), &seeded(1, 100_000));
            let written = File::create(pando.path("new")).and_then(|mut file| {
                file.write_all(&seeded(2, 1 << 20))?;
                sys::close(file)
            });
            assert_errno(written, libc::ENOSPC);
        }
        fs::remove_file(pando.path("large")).unwrap();
        wait_for("space for a new file", DEADLINE, || {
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
        fill_under_server(sys::worker_of(pando.pid().unwrap()), &pando.data().join("meta"), || fill(disk));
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
        let message = assert_one_line_error(&run(pando.command(), DEADLINE), 1);
        assert!(message.contains("free 12 MiB there"), "{message}");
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

/// Writes and syncs a file, and also reports an error of close.
fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(content)?;
    file.sync_all()?;
    sys::close(file)
}

/// A file that fills a disk. It is removed on drop.
struct Ballast(PathBuf);

impl Ballast {
    /// Fills the disk except for `left` bytes.
    fn leaving(left: u64, disk: &SmallDisk) -> Ballast {
        let (path, found) = (disk.0.join("ballast"), sys::statvfs(&disk.0).unwrap());
        let taken = (found.f_bavail * found.f_frsize).checked_sub(left).unwrap();
        sys::fallocate(&File::create(&path).unwrap(), 0, 0, taken as i64).unwrap();
        Ballast(path)
    }

    fn new(disk: &SmallDisk) -> Ballast {
        let path = disk.0.join("ballast");
        let mut file = File::create(&path).unwrap();
        for length in [1 << 20, 4096] {
            while file.write_all(&vec![1; length]).is_ok() {}
        }
        Ballast(path)
    }
}

impl Drop for Ballast {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

#[test]
fn full_object_store_accepts_files_after_space_is_freed() {
    needs::pando();
    needs::root();
    let scratch = scratch();
    let disk = SmallDisk::new(scratch.path().join("disk"), 32 << 20);
    fs::create_dir(disk.0.join("objects")).unwrap();
    let store = format!("file://{}", disk.0.join("objects").display());
    let pando = Pando::up_with(Options { args: vec!["--object-store".into(), store.into()], ..Options::default() });
    let write = |name: &str, seed: u64| write(&pando.path(name), &seeded(seed, 1 << 20));
    write("before", 1).unwrap();
    for round in 0..2 {
        let full = Ballast::new(&disk);
        let error = write("during", 2).unwrap_err();
        assert!(is_full_or_failed(&error), "{error}");
        drop(full);
        write(&format!("after-{round}"), 3).unwrap();
    }
    assert_same_bytes(&fs::read(pando.path("before")).unwrap(), &seeded(1, 1 << 20));
    assert_same_bytes(&fs::read(pando.path("after-1")).unwrap(), &seeded(3, 1 << 20));
    pando.fsck();
}

/// The server must keep space for its log, or it could not delete files either.
#[test]
fn nearly_full_disk_allows_reading_and_deleting() {
    needs::pando();
    needs::root();
    let scratch = scratch();
    let disk = SmallDisk::new(scratch.path().join("disk"), 400 << 20);
    let mut pando = Pando::up_with(Options { data: Some(disk.0.join("data")), ..Options::default() });
    let write = |name: &str, length: usize| write(&pando.path(name), &seeded(1, length));
    write("before", 3 << 20).unwrap();
    write("small", 100).unwrap();
    fs::create_dir(pando.path("new")).unwrap();
    File::create(pando.path("new/first")).unwrap();
    let full = Ballast::leaving(45 << 20, &disk);
    std::thread::sleep(Duration::from_millis(300));
    // These delegated creates reach the server later. Those that succeeded must not be lost.
    let made: Vec<_> =
        (0..50).map(|n| pando.path(format!("new/{n}"))).filter(|path| File::create(path).is_ok()).collect();
    for length in [0, 100, 1 << 20] {
        assert_eq!(write(&format!("during-{length}"), length).unwrap_err().raw_os_error(), Some(libc::ENOSPC));
        assert!(!pando.path(format!("during-{length}")).exists());
    }
    let status = text(&pando.verb(&["status"]));
    assert!(status.contains("nearly full"), "{status}");
    assert_same_bytes(&fs::read(pando.path("before")).unwrap(), &seeded(1, 3 << 20));
    fs::rename(pando.path("small"), pando.path("renamed")).unwrap();
    fs::remove_file(pando.path("renamed")).unwrap();
    drop(full);
    std::thread::sleep(Duration::from_millis(300));
    write("after", 3 << 20).unwrap();
    pando.restart();
    made.iter().for_each(|path| assert!(path.exists(), "{}", path.display()));
    pando.fsck();
}

#[test]
fn server_with_a_full_disk_resumes_after_space_is_freed() {
    needs::pando();
    needs::root();
    let scratch = scratch();
    let disk = SmallDisk::new(scratch.path().join("disk"), 100 << 20);
    let pando = Pando::up_with(Options { data: Some(disk.0.join("data")), ..Options::default() });
    let files: Vec<_> = (0..2000).map(|n| pando.path(format!("file-{n}"))).collect();
    files.iter().for_each(|path| drop(File::create(path).unwrap()));
    let full = Ballast::new(&disk);
    // The removals need more space than is left in the last page of the log file.
    let removing = std::thread::spawn(move || files.iter().try_for_each(fs::remove_file));
    wait_for("a log that cannot be written", DEADLINE, || pando.log().contains("has failed").then_some(()));
    drop(full);
    removing.join().unwrap().unwrap();
    write(&pando.path("after"), &seeded(1, 3 << 20)).unwrap();
    pando.fsck();
}

#[test]
fn node_with_a_full_disk_rejoins_after_space_is_freed() {
    needs::pando();
    needs::root();
    let mut cluster = Cluster::start(1);
    cluster.add("");
    let disk = SmallDisk::new(cluster.data(2), 64 << 20);
    let small = cluster.add("");
    cluster.wait_healthy();
    let mount = cluster.mount();
    wait_for("the node with the small disk leads", DEADLINE, || {
        cluster.verb(&["shard", "transfer", "0", "3"]);
        (cluster.leader() == small).then_some(())
    });
    let full = fill_under_server(cluster.pid(small).unwrap(), &disk.0, || {
        // With its reserve the node would recover by itself, perhaps before its failure is seen.
        fs::remove_file(disk.0.join("RESERVE")).unwrap();
        Ballast::new(&disk)
    });
    // Programs see no error, even if the leader changes.
    let mut made = 0;
    let problems = wait_for("a node whose disk is full", DEADLINE, || {
        for _ in 0..100 {
            fs::write(mount.join(format!("file{made}")), made.to_string()).unwrap();
            made += 1;
        }
        Some(cluster.status()?["problems"].to_string()).filter(|problems| problems.contains("2 of its 3 replicas"))
    });
    println!("{made} files until status reported: {problems}");
    assert_ne!(cluster.leader(), small);
    drop(full);
    cluster.wait_healthy();
    wait_for("the node leads again", DEADLINE, || {
        cluster.verb(&["shard", "transfer", "0", "3"]);
        (cluster.leader() == small).then_some(())
    });
    for n in 0..made {
        assert_eq!(fs::read_to_string(mount.join(format!("file{n}"))).unwrap(), n.to_string());
    }
    cluster.fsck();
    drop(cluster);
    drop(disk);
}

#[test]
fn small_files_do_not_fill_the_disk_with_their_log() {
    needs::pando();
    needs::root();
    let scratch = scratch();
    let disk = SmallDisk::new(scratch.path().join("disk"), 200 << 20);
    let envs = vec![("PANDO_STORE_DISTANCE".into(), "far".into())];
    let pando = Pando::up_with(Options { data: Some(disk.0.join("data")), envs, ..Options::default() });
    let save = |number| {
        let mut file = File::create(pando.path("small"))?;
        file.write_all(&seeded(number, 200_000))?;
        sys::close(file)
    };
    for number in 0..600 {
        wait_for("space for a small file", DEADLINE, || save(number).ok());
    }
    assert!(std::fs::read(pando.path("small")).unwrap() == seeded(599, 200_000));
}
