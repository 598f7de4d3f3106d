//! Clusters with several shards: splits under load, and cross-shard changes that stay atomic when
//! leaders fail.
//!
//! `PANDO_FAULTS` sets the number of rounds of the fault test, and `PANDO_NODES` the number of
//! nodes.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use pando_client::{Meta, RetryPolicy};
use pando_tests::cluster::{Cluster, number};
use pando_tests::needs;
use pando_tests::pando::{DEADLINE, text, wait_for};
use pando_tests::sys;
use pando_types::{Errno, FileName, InodeId};

use crate::assert_same_bytes;

/// The number of directories of one workload. They are in the root, so they spread over the shards.
const DIRS: usize = 6;

/// A thread that moves files and directories between directories. Any error fails the test.
struct RenameLoad {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<(BTreeSet<PathBuf>, Duration)>,
    dirs: Vec<PathBuf>,
}

impl RenameLoad {
    fn start(mount: &Path, name: &str) -> RenameLoad {
        let dirs: Vec<PathBuf> = (0..DIRS).map(|n| mount.join(format!("{name}-{n}"))).collect();
        dirs.iter().for_each(|dir| fs::create_dir(dir).unwrap());
        let stop = Arc::new(AtomicBool::new(false));
        let (until, of) = (stop.clone(), dirs.clone());
        RenameLoad { stop, thread: thread::spawn(move || rename_until_stopped(&of, &until)), dirs }
    }

    /// Stops the thread and checks that the directories reflect every acknowledged call. Returns
    /// the number of remaining names and the time of the slowest step.
    fn finish(self) -> (usize, Duration) {
        self.stop.store(true, Ordering::Relaxed);
        let (existing, longest) = self.thread.join().unwrap();
        let listed: BTreeSet<PathBuf> =
            self.dirs.iter().flat_map(|dir| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path())).collect();
        assert_eq!(listed, existing, "the listing differs from the acknowledged names");
        for path in existing.iter().filter(|path| path.is_file()).step_by(5) {
            let number = path.file_name().unwrap().to_str().unwrap().trim_start_matches(|c: char| !c.is_ascii_digit());
            assert_eq!(fs::read_to_string(path).unwrap(), number, "{}", path.display());
        }
        (existing.len(), longest)
    }
}

fn rename_until_stopped(dirs: &[PathBuf], stop: &AtomicBool) -> (BTreeSet<PathBuf>, Duration) {
    let mut existing = BTreeSet::new();
    let mut longest = Duration::ZERO;
    let mut n = 0;
    while !stop.load(Ordering::Relaxed) {
        let at = |step: usize| &dirs[(n + step) % DIRS];
        let begun = Instant::now();
        let step = || -> io::Result<Vec<PathBuf>> {
            let (file, moved) = (at(0).join(format!("file{n}")), at(1).join(format!("moved{n}")));
            match n % 5 {
                // Move a file, and link it into a third directory.
                0 | 1 => {
                    fs::write(&file, n.to_string())?;
                    fs::rename(&file, &moved)?;
                    let link = at(2).join(format!("link{n}"));
                    fs::hard_link(&moved, &link)?;
                    Ok(vec![moved, link])
                }
                // Link a file, and remove its first name.
                2 => {
                    fs::write(&file, n.to_string())?;
                    let link = at(3).join(format!("link{n}"));
                    fs::hard_link(&file, &link)?;
                    fs::remove_file(&file)?;
                    Ok(vec![link])
                }
                // Rename a file over another.
                3 => {
                    fs::write(&file, n.to_string())?;
                    fs::write(&moved, "it is replaced")?;
                    fs::rename(&file, &moved)?;
                    Ok(vec![moved])
                }
                // Move a directory with its content, then remove both.
                _ => {
                    let (dir, target) = (at(0).join(format!("dir{n}")), at(2).join(format!("dir{n}")));
                    fs::create_dir(&dir)?;
                    fs::write(dir.join("within"), n.to_string())?;
                    fs::rename(&dir, &target)?;
                    fs::remove_file(target.join("within"))?;
                    fs::remove_dir(&target)?;
                    Ok(vec![])
                }
            }
        };
        existing.extend(step().unwrap_or_else(|error| panic!("step {n} after {:?}: {error}", begun.elapsed())));
        longest = longest.max(begun.elapsed());
        n += 1;
    }
    (existing, longest)
}

/// Splits a shard and waits until the new one works.
pub fn split(cluster: &Cluster, shard: usize) {
    let before = cluster.shards().len();
    let output = cluster.verb(&["shard", "split", &shard.to_string()]);
    assert!(output.status.success(), "{}", text(&output));
    wait_for("a new shard", DEADLINE, || (cluster.shards().len() == before + 1).then_some(()));
    cluster.wait_healthy();
}

#[test]
fn cross_shard_changes_are_atomic_during_splits_and_leader_failures() {
    needs::pando();
    let nodes = number("PANDO_NODES", 3);
    let mut cluster = Cluster::start(nodes);
    let mount = cluster.mount();
    let workloads: Vec<_> = (0..2).map(|n| RenameLoad::start(&mount, &format!("traveler{n}"))).collect();
    for shard in [0, 0, 1] {
        split(&cluster, shard);
    }
    for round in 0..number("PANDO_FAULTS", 4) {
        sleep(Duration::from_millis(400));
        let shard = round % 4;
        let leader = wait_for("a leader", DEADLINE, || Some(cluster.leaders()?[shard]));
        match round % 3 {
            2 => {
                cluster.pause(leader);
                sleep(Duration::from_secs(3));
                cluster.resume(leader);
            }
            _ => {
                cluster.kill(leader);
                sleep(Duration::from_millis(300));
                cluster.start_node(leader);
            }
        }
        cluster.wait_healthy();
    }
    wait_for("leaders on every node", DEADLINE, || {
        let leaders: BTreeSet<usize> = cluster.leaders()?.into_iter().collect();
        (leaders.len() == nodes.min(4)).then_some(())
    });
    let loads = wait_for("the load of each shard", DEADLINE, || cluster.loads());
    assert!(loads.iter().sum::<u64>() > 0, "no load is reported: {loads:?}");
    let summaries: Vec<_> = workloads.into_iter().map(RenameLoad::finish).collect();
    println!("names left and longest step: {summaries:?}");
    cluster.fsck();

    // All decided changes also survive a crash of every node.
    (0..nodes).for_each(|node| cluster.kill(node));
    (0..nodes).for_each(|node| cluster.start_node(node));
    cluster.wait_healthy();
    cluster.fsck();
}

#[test]
fn replicas_of_two_shards_move_to_a_new_node_and_bad_requests_are_refused() {
    needs::pando();
    let mut cluster = Cluster::start(3);
    let mount = cluster.mount();
    for n in 0..20 {
        let dir = mount.join(format!("dir{n}"));
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("file"), n.to_string()).unwrap();
    }
    // A node that is down during a split catches up. A new node gets the state from the others.
    let away = (cluster.leader() + 1) % 3;
    cluster.kill(away);
    let output = cluster.verb(&["shard", "split", "0"]);
    assert!(output.status.success(), "{}", text(&output));
    wait_for("a new shard", DEADLINE, || (cluster.leaders()?.len() == 2).then_some(()));
    fs::rename(mount.join("dir0"), mount.join("dir1/dir0")).unwrap();
    fs::rename(mount.join("dir1/dir0"), mount.join("dir0")).unwrap();
    cluster.start_node(away);
    cluster.wait_healthy();
    cluster.add("");
    wait_for("a replica on the new node", DEADLINE, || {
        (cluster.shards().iter().filter(|members| members.contains(&4)).count() == 1).then_some(())
    });
    cluster.wait_healthy();
    let assert_verb_fails = |args: &[&str], why: &str| {
        let output = cluster.verb(args);
        assert!(!output.status.success() && text(&output).contains(why), "{}", text(&output));
    };
    assert_verb_fails(&["shard", "split", "9"], "there is no shard 9");
    assert_verb_fails(&["shard", "move", "9", "1", "2"], "there is no shard 9");
    let members = cluster.shards().swap_remove(1);
    let [a, b] = [members[0].to_string(), members[1].to_string()];
    assert_verb_fails(&["shard", "move", "1", &a, &b], "move one of them to another node");
    assert_verb_fails(&["shard", "move", "1", "1", "7"], "node 7 does not exist");

    let unmoved = (0..2).find(|shard| !cluster.shards()[*shard].contains(&4)).unwrap();
    // Move from a node that has replicas of both shards, so that the cluster stays balanced.
    let shards = cluster.shards();
    let from = *shards[unmoved].iter().find(|node| shards[1 - unmoved].contains(node)).unwrap();
    let output = cluster.verb(&["shard", "move", &unmoved.to_string(), &from.to_string(), "4"]);
    assert!(output.status.success(), "{}", text(&output));
    wait_for("a moved replica", DEADLINE, || {
        let members = &cluster.shards()[unmoved];
        (members.contains(&4) && !members.contains(&from)).then_some(())
    });
    cluster.wait_healthy();
    assert!(cluster.shards()[unmoved].contains(&4), "the planner undid the requested move");

    // A node without a replica of shard 0 learns the map after a restart, and can lead its shard.
    let outsider = (1..=4).find(|node| !cluster.shards()[0].contains(node)).unwrap();
    let index = usize::try_from(outsider).unwrap() - 1;
    cluster.kill(index);
    cluster.start_node(index);
    cluster.wait_healthy();
    wait_for("the outsider leads", DEADLINE, || {
        let output = cluster.verb(&["shard", "transfer", "1", &outsider.to_string()]);
        (output.status.success() && cluster.leaders()?[1] == index).then_some(())
    });
    for n in 0..20 {
        assert_eq!(fs::read_to_string(mount.join(format!("dir{n}/file"))).unwrap(), n.to_string());
        fs::rename(mount.join(format!("dir{n}")), mount.join(format!("moved{n}"))).unwrap();
    }
    cluster.fsck();
}

/// Of two concurrent renames of directories into each other, at most one may succeed.
#[test]
fn directories_moved_into_each_other_across_shards_never_form_a_cycle() {
    needs::pando();
    let mut cluster = Cluster::start(1);
    let mounts = [cluster.mount(), cluster.mount()];
    for n in 0..12 {
        fs::create_dir(mounts[0].join(format!("tree{n}"))).unwrap();
        fs::create_dir(mounts[0].join(format!("tree{n}/inner"))).unwrap();
    }
    split(&cluster, 0);
    split(&cluster, 1);
    let mut won = 0;
    for n in 0..6 {
        let (a, b) = (format!("tree{n}"), format!("tree{}", n + 6));
        let movers = [(a.clone(), b.clone()), (b, a)].into_iter().zip(&mounts).map(|((from, to), mount)| {
            let (from, to) = (mount.join(&from), mount.join(to).join("inner").join(from));
            thread::spawn(move || fs::rename(from, to))
        });
        let results: Vec<_> = movers.collect::<Vec<_>>().into_iter().map(|thread| thread.join().unwrap()).collect();
        let ok = results.iter().filter(|result| result.is_ok()).count();
        assert!(ok <= 1, "both were moved: {results:?}");
        won += ok;
    }
    assert!(won > 0, "no rename succeeded");
    cluster.fsck();
}

/// A reader that misses the old name finds the new name, and one that finds the new name misses the
/// old name.
#[test]
fn cross_shard_rename_is_atomic_for_readers() {
    const FILES: usize = 60;
    needs::pando();
    let mut cluster = Cluster::start(1);
    let mount = cluster.mount();
    let dirs: Vec<PathBuf> = (0..8).map(|n| mount.join(format!("dir{n}"))).collect();
    dirs.iter().for_each(|dir| fs::create_dir(dir).unwrap());
    split(&cluster, 0);
    for n in 0..FILES {
        dirs.iter().for_each(|dir| fs::write(dir.join(format!("file{n}")), "x").unwrap());
    }
    let stop = Arc::new(AtomicBool::new(false));
    let mover = thread::spawn({
        let dirs = dirs.clone();
        move || {
            for n in 0..FILES {
                for at in 0..dirs.len() {
                    let to = dirs[(at + 1) % dirs.len()].join(format!("from{at}-{n}"));
                    fs::rename(dirs[at].join(format!("file{n}")), to).unwrap();
                }
            }
        }
    });
    let watchers = [false, true].into_iter().map(|newest_first| {
        let (address, stop) = (cluster.address(0).to_owned(), stop.clone());
        thread::spawn(move || watch_renames(&address, FILES, newest_first, &stop))
    });
    let watchers: Vec<_> = watchers.collect();
    mover.join().unwrap();
    stop.store(true, Ordering::Relaxed);
    let seen: u64 = watchers.into_iter().map(|thread| thread.join().unwrap()).sum();
    assert!(seen > 50, "only {seen} moves were watched");
    cluster.fsck();
}

/// Looks up the old and the new name of each file, without a kernel cache, while the files are
/// renamed. Returns the number of renames that it checked.
fn watch_renames(address: &str, files: usize, newest_first: bool, stop: &AtomicBool) -> u64 {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let meta = Meta::connect(address, RetryPolicy::default()).await.unwrap();
        let name = |text: String| FileName::new(text.as_bytes()).unwrap();
        let mut dirs = Vec::new();
        for n in 0..8 {
            dirs.push(meta.lookup(InodeId::ROOT, &name(format!("dir{n}"))).await.unwrap().inode);
        }
        let exists = async |dir: InodeId, text: String| match meta.lookup(dir, &name(text)).await {
            Ok(_) => true,
            Err(error) if error.errno == Errno::ENOENT => false,
            Err(error) => panic!("{error}"),
        };
        let mut seen = 0;
        for n in 0..files {
            for at in 0..dirs.len() {
                let (old, new) =
                    ((dirs[at], format!("file{n}")), (dirs[(at + 1) % dirs.len()], format!("from{at}-{n}")));
                let (first, second) = if newest_first { (new, old) } else { (old, new) };
                // Wait until the first lookup shows the rename.
                while exists(first.0, first.1.clone()).await != newest_first {
                    if stop.load(Ordering::Relaxed) {
                        return seen;
                    }
                }
                assert_ne!(
                    exists(second.0, second.1).await,
                    newest_first,
                    "file{n} of dir{at} was in both, or in neither"
                );
                seen += 1;
            }
        }
        seen
    })
}

#[test]
fn cluster_with_spare_nodes_splits_until_each_node_has_a_shard() {
    needs::pando();
    let mut cluster = Cluster::start(6);
    let mount = cluster.mount();
    for n in 0..40 {
        fs::create_dir(mount.join(format!("dir{n}"))).unwrap();
    }
    // Each round of splits at most doubles the shards.
    for count in [2, 4, 6] {
        wait_for("further shards", DEADLINE, || (cluster.shards().len() >= count).then_some(()));
    }
    wait_for("a replica on each of six nodes", DEADLINE, || {
        let used: BTreeSet<u64> = cluster.shards().into_iter().flatten().collect();
        (used.len() == 6).then_some(())
    });
    cluster.wait_healthy();
    for n in 0..40 {
        fs::rename(mount.join(format!("dir{n}")), mount.join(format!("moved{n}"))).unwrap();
    }
    assert_eq!(cluster.shards().len(), 6, "six idle nodes need only six shards");
    cluster.fsck();
}

/// Every path below a folder that ends with this name.
fn find(folder: &Path, name: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.ends_with(name) { vec![path] } else { find(&path, name) }).collect()
}

/// A file is created under a path that another mount has just moved, replaced or removed.
#[test]
fn create_in_a_directory_moved_by_another_mount_is_refused_or_reachable() {
    needs::pando();
    let mut cluster = Cluster::start(1);
    split(&cluster, 0);
    let (one, other) = (cluster.mount(), cluster.mount());
    let mut made = 0;
    for round in 0..12 {
        let (here, there) = (one.join(format!("round{round}")), other.join(format!("round{round}")));
        fs::create_dir_all(here.join("active")).unwrap();
        fs::write(here.join("active/seed"), "x").unwrap();
        wait_for("the seed in the other mount", DEADLINE, || there.join("active/seed").exists().then_some(()));
        assert!(here.join("active/seed").exists(), "the seed is visible on the first mount");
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
                each.iter().for_each(|paths| assert_same_bytes(&fs::read(&paths[0]).unwrap(), b"payload"));
            }
            Err(error) => {
                assert!(matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle), "{error}");
                assert_eq!(found(), [Vec::<PathBuf>::new(), Vec::new()], "the create was refused, but the file exists");
            }
        }
    }
    assert!(made > 0, "a directory that was moved can be written to");
    cluster.fsck();
}

#[test]
fn replica_built_from_an_image_reuses_no_inode_id() {
    needs::pando();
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
                assert!(inodes.insert(file.metadata().unwrap().ino()), "an inode was allocated twice");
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
