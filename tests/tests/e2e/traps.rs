//! What others' systems are known to have got wrong, with real processes. Named cases of the
//! simulation (`tests/tests/sim/cases.rs`) try the same with other timing.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pando_tests::bytes::seeded;
use pando_tests::cluster::Cluster;
use pando_tests::pando::{DEADLINE, Options, Pando, plain_dir, scratch, text, wait_for};
use pando_tests::sys;

use crate::faults::{SmallDisk, is_full_or_failed};
use crate::same;
use crate::shards::split;

/// Every path below a folder that ends with this name.
fn find(folder: &Path, name: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.ends_with(name) { vec![path] } else { find(&path, name) }).collect()
}

/// A file is created under a path that another mount has just moved, replaced or removed.
#[test]
fn create_in_a_directory_moved_by_another_mount_is_refused_or_reachable() {
    if plain_dir().is_some() {
        return;
    }
    let mut cluster = Cluster::start(1);
    split(&cluster, 0);
    let (one, other) = (cluster.mount(), cluster.mount());
    let mut made = 0;
    for round in 0..12 {
        let (here, there) = (one.join(format!("round{round}")), other.join(format!("round{round}")));
        fs::create_dir_all(here.join("active")).unwrap();
        fs::write(here.join("active/seed"), "x").unwrap();
        wait_for("the seed in the other mount", DEADLINE, || there.join("active/seed").exists().then_some(()));
        assert!(here.join("active/seed").exists(), "and in the caches of this one");
        // The target is in the root, so it may belong to another shard.
        let away = other.join(format!("backup{round}"));
        match round % 3 {
            0 => fs::create_dir(&away).and_then(|()| fs::rename(there.join("active"), &away)).unwrap(),
            1 => {
                fs::rename(there.join("active"), &away).unwrap();
                fs::create_dir(there.join("active")).unwrap();
            }
            _ => {
                fs::remove_dir_all(there.join("active")).unwrap();
                fs::create_dir(there.join("active")).unwrap();
            }
        }
        let file = format!("file{round}");
        let result = File::create_new(here.join("active").join(&file)).and_then(|mut to| {
            to.write_all(b"payload")?;
            sys::close(to)
        });
        let found = || [find(&one, &file), find(&other, &file)];
        match result {
            Ok(()) => {
                made += 1;
                let each = wait_for("the file that was made", Duration::from_secs(3), || {
                    Some(found()).filter(|found| found.iter().all(|paths| paths.len() == 1))
                });
                each.iter().for_each(|paths| same(&fs::read(&paths[0]).unwrap(), b"payload"));
            }
            Err(error) => {
                assert!(matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle), "{error}");
                assert_eq!(found(), [Vec::<PathBuf>::new(), Vec::new()], "refused, and there all the same");
            }
        }
    }
    assert!(made > 0, "a directory that was moved can be written to");
    cluster.fsck();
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
    fn but(left: u64, disk: &SmallDisk) -> Ballast {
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
    if plain_dir().is_some() || !sys::is_root() {
        return;
    }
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
    same(&fs::read(pando.path("before")).unwrap(), &seeded(1, 1 << 20));
    same(&fs::read(pando.path("after-1")).unwrap(), &seeded(3, 1 << 20));
    pando.fsck();
}

/// The server must keep space for its log, or it could not delete files either.
#[test]
fn nearly_full_disk_allows_reading_and_deleting() {
    if plain_dir().is_some() || !sys::is_root() {
        return;
    }
    let scratch = scratch();
    let disk = SmallDisk::new(scratch.path().join("disk"), 400 << 20);
    let mut pando = Pando::up_with(Options { data: Some(disk.0.join("data")), ..Options::default() });
    let write = |name: &str, length: usize| write(&pando.path(name), &seeded(1, length));
    write("before", 3 << 20).unwrap();
    write("small", 100).unwrap();
    fs::create_dir(pando.path("new")).unwrap();
    File::create(pando.path("new/first")).unwrap();
    let full = Ballast::but(45 << 20, &disk);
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
    same(&fs::read(pando.path("before")).unwrap(), &seeded(1, 3 << 20));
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
    if plain_dir().is_some() || !sys::is_root() {
        return;
    }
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
    if plain_dir().is_some() || !sys::is_root() {
        return;
    }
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
    let full = crate::full_disk::fill_under_server(cluster.pid(small).unwrap(), &disk.0, || {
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
    println!("{made} files until it was told: {problems}");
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
fn replica_built_from_an_image_reuses_no_inode_id() {
    if plain_dir().is_some() {
        return;
    }
    let mut cluster = Cluster::start(3);
    let mount = cluster.mount();
    let dirs: Vec<PathBuf> = (0..8).map(|n| mount.join(format!("dir{n}"))).collect();
    dirs.iter().for_each(|dir| fs::create_dir(dir).unwrap());
    // The log of a new shard lacks the state from before the split, so a new replica needs an
    // image.
    split(&cluster, 0);
    let mut inodes = BTreeSet::new();
    let mut make = |text: &str| {
        for dir in &dirs {
            for n in 0..20 {
                let file = File::create_new(dir.join(format!("{text}{n}"))).unwrap();
                assert!(inodes.insert(file.metadata().unwrap().ino()), "an inode was given out twice");
            }
        }
    };
    make("before");
    let new = cluster.add("");
    wait_for("a replica on the new node", DEADLINE, || {
        cluster.shards().iter().any(|members| members.contains(&4)).then_some(())
    });
    cluster.wait_healthy();
    let shards = cluster.shards();
    if !shards[1].contains(&4) {
        // Move from a node that has replicas of both shards, so that the cluster stays balanced.
        let from = shards[1].iter().find(|node| shards[0].contains(node)).unwrap();
        let output = cluster.verb(&["shard", "move", "1", &from.to_string(), "4"]);
        assert!(output.status.success(), "{}", text(&output));
        wait_for("a replica of the new shard", DEADLINE, || cluster.shards()[1].contains(&4).then_some(()));
        cluster.wait_healthy();
    }
    wait_for("the new node leads", DEADLINE, || {
        cluster.verb(&["shard", "transfer", "1", "4"]);
        (cluster.leaders()?[1] == new).then_some(())
    });
    make("after");
    cluster.fsck();
}
