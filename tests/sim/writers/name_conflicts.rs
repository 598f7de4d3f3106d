//! Two machines create overlapping trees in one directory, while its holder is cut off.
//!
//! Oracle: the directories are merged, every file keeps its bytes, and only the writer of a file
//! whose name the other machine has taken gets an error.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use pando_client::OpenMode;
use pando_types::command::{Create, NewNode, RenameMode};
use pando_types::delegation::conflict_name;
use pando_types::limits::SESSION_WINDOW_OPS;
use pando_types::{Errno, FileKind, InodeId};
use tokio::time::sleep;

use super::file::{SimFile, WRITE, read_file};
use super::job::{Job, create, name};
use super::link::LinkState;
use super::machine::{Machine, MachineOptions};

const UNSTAGED: OpenMode = OpenMode { staged: false, ..WRITE };
/// Longer than a lease, and shorter than a session.
const SILENCE: Duration = Duration::from_secs(6);
const DIRECTORIES: [&str; 6] = ["a", "a/a", "a/a/a", "a/b", "b", "b/a"];

/// What one machine has created, by path. The top directory has the empty path.
struct Tree<'a> {
    directories: BTreeMap<String, InodeId>,
    files: BTreeMap<String, SimFile<'a>>,
}

pub async fn run(job: &Job) {
    for silence in [SILENCE, 8 * SILENCE] {
        for crashes in [false, true] {
            with_random_trees(job, silence, crashes).await;
        }
    }
    over_several_deliveries(job).await;
    with_a_crash_in_a_large_merge(job).await;
    with_another_mode(job).await;
    with_another_owner(job).await;
    with_a_late_rename(job).await;
    with_later_changes(job).await;
}

/// A machine, and an empty directory that is delegated to it. Its link is down.
async fn cut_off_holder(job: &Job, async_close: bool) -> (Machine, InodeId) {
    // A `mkdir` that waits for the leases of earlier machines loses its delegation.
    sleep(SILENCE).await;
    let options = MachineOptions { outage_timeout: Some(Duration::MAX), async_close, ..MachineOptions::default() };
    let machine = Machine::boot(&job.world, &format!("holder-{}", job.unique()), options).await;
    machine.client().enable_async_names();
    let top = job.new_directory(&machine, job.directories[0]).await.unwrap();
    // The first create reserves the inode ids.
    create(&machine, top, "first", NewNode::File).await.unwrap();
    machine.client().unlink(top, &name("first")).await.unwrap();
    sleep(SILENCE).await;
    machine.link.set(LinkState::Down);
    (machine, top)
}

async fn mkdir(machine: &Machine, parent: InodeId, text: &str) -> InodeId {
    create(machine, parent, text, NewNode::Directory { slot: parent.slot() }).await.unwrap()
}

async fn write_new<'a>(machine: &'a Machine, parent: InodeId, text: &str) -> SimFile<'a> {
    let new = Create { parent, name: name(text), node: NewNode::File, mode: 0o644, umask: 0, uid: 0, gid: 0 };
    let inode = machine.client().create(new).await.unwrap().inode;
    let file = SimFile::open(machine, inode, UNSTAGED).await.unwrap();
    file.write(0, &content(inode)).await.unwrap();
    file
}

fn content(inode: InodeId) -> Vec<u8> {
    inode.0.to_le_bytes().to_vec()
}

fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

fn join(directory: &str, text: &str) -> String {
    if directory.is_empty() { text.to_owned() } else { format!("{directory}/{text}") }
}

async fn random_tree<'a>(job: &Job, machine: &'a Machine, top: InodeId) -> Tree<'a> {
    let mut tree = Tree { directories: BTreeMap::from([(String::new(), top)]), files: BTreeMap::new() };
    for path in DIRECTORIES {
        let (above, text) = split(path);
        if let Some(parent) = tree.directories.get(above).filter(|_| !job.world.random.one_in(5)) {
            tree.directories.insert(path.to_owned(), mkdir(machine, *parent, text).await);
        }
    }
    for (path, directory) in &tree.directories {
        for text in ["x", "y"].into_iter().filter(|_| job.world.random.one_in(2)) {
            tree.files.insert(join(path, text), write_new(machine, *directory, text).await);
        }
    }
    tree
}

/// The directories, and the inodes of the files.
async fn list_tree(machine: &Machine, top: InodeId) -> (BTreeSet<String>, BTreeMap<String, InodeId>) {
    let mut directories = BTreeSet::new();
    let mut files = BTreeMap::new();
    let mut pending = vec![(String::new(), top)];
    while let Some((path, directory)) = pending.pop() {
        for entry in machine.client().readdir(directory, None, false, 100).await.unwrap().entries {
            let path = join(&path, &entry.name.to_string());
            if entry.kind == FileKind::Directory {
                pending.push((path, entry.inode));
            } else {
                files.insert(path, entry.inode);
            }
        }
        directories.insert(path);
    }
    (directories, files)
}

async fn with_random_trees(job: &Job, silence: Duration, crashes: bool) {
    let (machine, top) = cut_off_holder(job, false).await;
    let late = random_tree(job, &machine, top).await;
    sleep(silence).await;
    let other = random_tree(job, &job.machines[1], top).await;
    let mut expected = BTreeMap::new();
    for (path, file) in other.files {
        expected.insert(path, file.inode);
        file.close().await.unwrap();
    }
    let mut errors = Vec::new();
    for (path, file) in &late.files {
        let (above, text) = split(path);
        let is_taken = expected.contains_key(path);
        let kept_as = if is_taken { conflict_name(&name(text), file.inode) } else { name(text) };
        expected.insert(join(above, &kept_as.to_string()), file.inode);
        errors.push(is_taken.then_some(Errno::EIO));
    }

    let closes = join_all(late.files.into_values().map(|file| async { file.close().await.err().map(|it| it.errno) }));
    let meanwhile = async {
        machine.link.set(LinkState::Up);
        if crashes {
            crash_during_the_merge(job, &machine, top).await;
        }
    };
    assert_eq!(futures::join!(closes, meanwhile).0, errors);

    // The programs still know the directories by their old inodes.
    for (path, directory) in &late.directories {
        let file = write_new(&machine, *directory, "after").await;
        expected.insert(join(path, "after"), file.inode);
        assert_eq!(machine.client().lookup(*directory, &name("after")).await.unwrap().inode, file.inode);
        assert_eq!(machine.client().getattr(*directory).await.unwrap().inode, *directory);
        file.close().await.unwrap();
    }
    let directories = BTreeSet::from_iter(late.directories.into_keys().chain(other.directories.into_keys()));
    for viewer in [&job.observer, &machine, &job.machines[1]] {
        assert_eq!(list_tree(viewer, top).await, (directories.clone(), expected.clone()));
    }
    for inode in expected.into_values() {
        assert_eq!(read_file(&job.observer, inode).await.unwrap(), content(inode));
    }
}

/// Crashes soon after the first conflict name appears, or after the merge if there is none.
async fn crash_during_the_merge(job: &Job, machine: &Machine, top: InodeId) {
    for _ in 0..2000 {
        let page = job.observer.client().readdir(top, None, false, 100).await.unwrap();
        if page.entries.iter().any(|entry| entry.name.as_bytes().starts_with(b".")) {
            break;
        }
        sleep(Duration::from_millis(5)).await;
    }
    for _ in 0..job.world.random.between(1, 2) {
        sleep(Duration::from_millis(job.world.random.below(200))).await;
        machine.crash(Duration::ZERO).await;
    }
}

/// The second delivery names a directory of the first, and a call waits in that directory.
async fn over_several_deliveries(job: &Job) {
    let (machine, top) = cut_off_holder(job, true).await;
    let own = mkdir(&machine, top, "logs").await;
    write_new(&machine, own, "sent").await.close().await.unwrap();
    sleep(Duration::from_millis(100)).await;
    write_new(&machine, own, "unsent").await.close().await.unwrap();
    sleep(SILENCE).await;
    let meanwhile = async {
        let other = mkdir(&job.machines[1], top, "logs").await;
        machine.link.set(LinkState::Up);
        other
    };
    let (waiting, other) = futures::join!(write_new(&machine, own, "waiting"), meanwhile);
    waiting.close().await.unwrap();
    machine.client().sync_directory(own).await.unwrap();
    machine.client().sync_own_changes().await.unwrap();
    // The rename commits a file that was created through the old inode, whose whole path is known.
    machine.client().lookup(InodeId::ROOT, &name("top-0")).await.unwrap();
    let _open = write_new(&machine, own, "open").await;
    machine.client().rename(top, &name("logs"), top, &name("done"), RenameMode::Replace).await.unwrap();
    machine.reboot(true).await;

    for text in ["sent", "unsent", "waiting", "open"] {
        let inode = job.observer.client().lookup(other, &name(text)).await.unwrap().inode;
        assert_eq!(read_file(&job.observer, inode).await.unwrap(), content(inode));
    }
}

/// The merge makes more changes than a session's window holds, so the shard deletes the reply of
/// the delivery before the file has saved it.
async fn with_a_crash_in_a_large_merge(job: &Job) {
    let (machine, top) = cut_off_holder(job, false).await;
    let own = mkdir(&machine, top, "data").await;
    for number in 0..SESSION_WINDOW_OPS + 200 {
        create(&machine, own, &format!("empty-{number}"), NewNode::File).await.unwrap();
    }
    let file = write_new(&machine, own, "written").await;
    let inode = file.inode;
    let meanwhile = async {
        sleep(SILENCE).await;
        let other = mkdir(&job.machines[1], top, "data").await;
        machine.link.set(LinkState::Up);
        while job.observer.client().meta().getattr(other).await.unwrap().size < SESSION_WINDOW_OPS + 50 {
            sleep(Duration::from_millis(50)).await;
        }
        machine.crash(Duration::ZERO).await;
        other
    };
    let (closed, other) = futures::join!(file.close(), meanwhile);
    assert_eq!(closed, Ok(()));
    assert_eq!(job.observer.client().lookup(other, &name("written")).await.unwrap().inode, inode);
    assert_eq!(read_file(&job.observer, inode).await.unwrap(), content(inode));
}

async fn private_directory(machine: &Machine, parent: InodeId, uid: u32) -> InodeId {
    let node = NewNode::Directory { slot: parent.slot() };
    let private = Create { parent, name: name("data"), node, mode: 0o700, umask: 0, uid, gid: 0 };
    machine.client().create(private).await.unwrap().inode
}

/// The merged directory stays private.
async fn with_another_mode(job: &Job) {
    let (machine, top) = cut_off_holder(job, false).await;
    let file = write_new(&machine, private_directory(&machine, top, 0).await, "secret").await;
    let other = mkdir(&job.machines[1], top, "data").await;
    machine.link.set(LinkState::Up);

    file.close().await.unwrap();
    job.observer.client().lookup(other, &name("secret")).await.unwrap();
    assert_eq!(job.observer.client().getattr(other).await.unwrap().mode, 0o700);
}

/// A rename of an empty file spares the data that the other machine has written into it since.
async fn with_a_late_rename(job: &Job) {
    let (machine, top) = cut_off_holder(job, false).await;
    machine.link.set(LinkState::Up);
    let inode = create(&machine, top, "old", NewNode::File).await.unwrap();
    sleep(SILENCE).await;
    machine.link.set(LinkState::Down);
    machine.client().rename(top, &name("old"), top, &name("new"), RenameMode::Replace).await.unwrap();
    job.machines[1].client().lookup(top, &name("old")).await.unwrap();
    let file = SimFile::open(&job.machines[1], inode, UNSTAGED).await.unwrap();
    file.write(0, b"data").await.unwrap();
    file.close().await.unwrap();
    machine.link.set(LinkState::Up);

    assert_eq!(machine.client().sync_directory(top).await.unwrap_err().errno, Errno::ESTALE);
    assert_eq!(list_tree(&job.observer, top).await.1, BTreeMap::from([("old".to_owned(), inode)]));
}

/// A private directory is not merged into another user's. The errors end when it is rescued.
async fn with_another_owner(job: &Job) {
    let (machine, top) = cut_off_holder(job, false).await;
    let own = private_directory(&machine, top, 1000).await;
    let below = mkdir(&machine, own, "below").await;
    let file = write_new(&machine, below, "secret").await;
    let inode = file.inode;
    mkdir(&job.machines[1], top, "data").await;
    machine.link.set(LinkState::Up);

    assert_eq!(file.close().await.unwrap_err().errno, Errno::EIO);
    assert_eq!(machine.client().sync_directory(top).await.unwrap_err().errno, Errno::EIO);
    assert_eq!(create(&machine, below, "more", NewNode::File).await.unwrap_err().errno, Errno::ESTALE);
    let kept = format!("{}/below/secret", conflict_name(&name("data"), own));
    assert_eq!(list_tree(&job.observer, top).await.1, BTreeMap::from([(kept, inode)]));
    assert_eq!(read_file(&job.observer, inode).await.unwrap(), content(inode));

    machine.crash(Duration::ZERO).await;
    let client = machine.client();
    let published = client.rename(top, &name("data"), top, &name("done"), RenameMode::Replace).await;
    assert_eq!(published.unwrap_err().errno, Errno::EIO);
    assert_eq!(client.rmdir(top, &name("data")).await.unwrap_err().errno, Errno::EIO);

    let kept_as = conflict_name(&name("data"), own);
    job.observer.client().rename(top, &kept_as, top, &name("rescued"), RenameMode::Replace).await.unwrap();
    client.rmdir(top, &name("data")).await.unwrap();
    for (parent, text) in [(top, "rescued"), (own, "below"), (below, "secret")] {
        client.lookup(parent, &name(text)).await.unwrap();
    }
    write_new(&machine, below, "more").await.close().await.unwrap();
    let again = SimFile::open(&machine, inode, UNSTAGED).await.unwrap();
    again.write(0, b"again").await.unwrap();
    again.sync().await.unwrap();
    again.close().await.unwrap();
}

/// A removal or a rename ends a conflict, and a rename can cause one.
async fn with_later_changes(job: &Job) {
    let (machine, top) = cut_off_holder(job, false).await;
    let client = machine.client();
    create(&machine, top, "removed", NewNode::File).await.unwrap();
    client.unlink(top, &name("removed")).await.unwrap();
    let mut expected = BTreeMap::new();
    let mut files = Vec::new();
    for (old, new, kept_as) in [("temporary", "free", "free"), ("own", "taken", "own")] {
        let inode = create(&machine, top, old, NewNode::File).await.unwrap();
        client.rename(top, &name(old), top, &name(new), RenameMode::Replace).await.unwrap();
        files.push(SimFile::open(&machine, inode, UNSTAGED).await.unwrap());
        expected.insert(kept_as.to_owned(), inode);
    }
    for text in ["removed", "temporary", "taken"] {
        expected.insert(text.to_owned(), create(&job.machines[1], top, text, NewNode::File).await.unwrap());
    }
    machine.link.set(LinkState::Up);

    assert_eq!(files[0].sync().await, Ok(()));
    assert!(files[1].sync().await.is_err());
    assert_eq!(list_tree(&job.observer, top).await.1, expected);
}
