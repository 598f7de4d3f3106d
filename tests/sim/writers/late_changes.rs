//! A machine returns from a silence with changes that are older than those of another machine.
//!
//! Oracle: the other machine's bytes stay, and the late machine gets an error only if they
//! conflict.

use std::time::Duration;

use futures::FutureExt;
use pando_client::OpenMode;
use pando_types::command::NewNode;
use pando_types::project::{ProjectChange, QosPolicy};
use pando_types::{Errno, InodeId};
use tokio::time::sleep;

use super::file::{READ, SimFile, WRITE, read_file};
use super::job::{Job, create, name};
use super::link::LinkState;
use super::machine::{Machine, MachineOptions};
use crate::faults::repair_all;
use crate::projects;

const UNSTAGED: OpenMode = OpenMode { staged: false, ..WRITE };
/// Longer than a lease, and shorter than a session.
const SILENCE: Duration = Duration::from_secs(6);

pub async fn run_deliveries(job: &Job) {
    let cases = [
        in_a_delegation(job).boxed_local(),
        beside_a_delegation(job).boxed_local(),
        before_a_rewrite(job).boxed_local(),
        beside_a_silent_writer(job).boxed_local(),
        after_a_common_silence(job).boxed_local(),
        with_a_reused_name(job).boxed_local(),
        with_a_refused_rmdir(job).boxed_local(),
        into_an_adopted_directory(job).boxed_local(),
        of_a_crashed_worker(job).boxed_local(),
        after_a_forgotten_revocation(job).boxed_local(),
    ];
    for case in cases {
        case.await;
        // Its machines are silent now. A `mkdir` that waits for their leases loses its delegation.
        sleep(SILENCE).await;
    }
}

pub async fn run_mappings(job: &Job) {
    in_a_mapping(job).await;
    in_a_mapping_of_a_crashed_worker(job).await;
    in_a_recreated_file(job).await;
    in_waiting_pages(job).await;
}

async fn write_elsewhere(job: &Job, inode: InodeId, data: &[u8]) {
    let other = SimFile::open(&job.machines[1], inode, UNSTAGED).await.unwrap();
    other.write(0, data).await.unwrap();
    other.sync().await.unwrap();
    other.close().await.unwrap();
}

/// The commit is part of a delivery, which arrives after its delegation was revoked.
async fn in_a_delegation(job: &Job) {
    let machine = Machine::boot(&job.world, "delegated", MachineOptions::default()).await;
    for size in [100, 40 << 10, 2 << 20] {
        for conflicts in [false, true] {
            let directory = job.new_directory(&machine, job.directories[0]).await.unwrap();
            let inode = create(&machine, directory, "late", NewNode::File).await.unwrap();
            let file = SimFile::open(&machine, inode, UNSTAGED).await.unwrap();
            file.write(0, b"first").await.unwrap();
            file.sync().await.unwrap();
            file.truncate(0).await.unwrap();
            file.write(0, &vec![1; size]).await.unwrap();
            machine.link.set(LinkState::Down);
            let meanwhile = async {
                sleep(SILENCE).await;
                job.machines[1].client().lookup(directory, &name("late")).await.unwrap();
                if conflicts {
                    write_elsewhere(job, inode, b"newer").await;
                }
                machine.link.set(LinkState::Up);
            };
            let (synced, ()) = futures::join!(file.sync(), meanwhile);
            file.close().await.ok();
            let expected = if conflicts { b"newer".to_vec() } else { vec![1; size] };
            assert!(read_file(&job.observer, inode).await.unwrap() == expected, "{size} bytes, {conflicts}");
            assert_eq!(synced.is_err(), conflicts);
            sleep(SILENCE).await;
        }
    }
}

/// The two machines write different bytes. The longer silence ends the session.
async fn beside_a_delegation(job: &Job) {
    let machine = Machine::boot(&job.world, "beside", MachineOptions::default()).await;
    for silence in [SILENCE, 8 * SILENCE, 22 * SILENCE] {
        let directory = job.new_directory(&machine, job.directories[1]).await.unwrap();
        let inode = create(&machine, directory, "late", NewNode::File).await.unwrap();
        let file = SimFile::open(&machine, inode, UNSTAGED).await.unwrap();
        file.sync().await.unwrap();
        file.write(3, b"old").await.unwrap();
        machine.link.set(LinkState::Down);
        let meanwhile = async {
            sleep(silence).await;
            job.machines[1].client().lookup(directory, &name("late")).await.unwrap();
            write_elsewhere(job, inode, b"new").await;
            machine.link.set(LinkState::Up);
        };
        assert_eq!(futures::join!(file.sync(), meanwhile).0, Ok(()), "after {silence:?}");
        file.close().await.unwrap();
        assert_eq!(read_file(&job.observer, inode).await.unwrap(), b"newold");
        sleep(SILENCE).await;
    }
}

/// The late change is an unlink that has returned early.
async fn before_a_rewrite(job: &Job) {
    let waiting = MachineOptions { outage_timeout: Some(Duration::MAX), ..MachineOptions::default() };
    let machine = Machine::boot(&job.world, "unlinking", waiting).await;
    machine.client().enable_async_names();
    let names = ["rewritten", "open", "mapped", "mapped-and-read", "read-and-mapped", "read", "closed", "unused"];
    for (silence, changes_leader) in [(SILENCE, false), (8 * SILENCE, false), (SILENCE, true), (8 * SILENCE, true)] {
        let directory = job.new_directory(&machine, job.directories[0]).await.unwrap();
        let mut inodes = Vec::new();
        for text in names {
            let inode = create(&machine, directory, text, NewNode::File).await.unwrap();
            let file = SimFile::open(&machine, inode, UNSTAGED).await.unwrap();
            file.write(0, b"old").await.unwrap();
            file.close().await.unwrap();
            inodes.push(inode);
        }
        machine.link.set(LinkState::Down);
        for text in names {
            machine.client().unlink(directory, &name(text)).await.unwrap();
        }
        sleep(silence).await;
        job.machines[1].client().lookup(directory, &name("rewritten")).await.unwrap();
        write_elsewhere(job, inodes[0], b"newer").await;
        let open = SimFile::open(&job.machines[1], inodes[1], OpenMode { truncate: true, ..UNSTAGED }).await.unwrap();
        open.write(0, b"uncommitted").await.unwrap();
        // A file that another machine caches is opened without a lease.
        read_file(&job.observer, inodes[4]).await.unwrap();
        let mut mapped = Vec::new();
        for inode in &inodes[2..5] {
            mapped.push(SimFile::open(&job.machines[1], *inode, UNSTAGED).await.unwrap());
            mapped.last().unwrap().read_pages(0, 3).await.unwrap();
        }
        // The mapper returns its lease.
        read_file(&job.observer, inodes[3]).await.unwrap();
        let reader = SimFile::open(&job.machines[1], inodes[5], READ).await.unwrap();
        let closed = SimFile::open(&job.machines[1], inodes[6], UNSTAGED).await.unwrap();
        read_file(&job.observer, inodes[6]).await.unwrap();
        closed.close().await.unwrap();
        if changes_leader {
            job.world.nodes().into_iter().for_each(|node| job.world.crash(node));
            repair_all(&job.world).await;
        }
        machine.link.set(LinkState::Up);
        sleep(4 * SILENCE).await;
        reader.close().await.unwrap();
        open.close().await.unwrap();
        for file in mapped {
            file.write_pages(0, b"new").await.unwrap();
            file.close().await.unwrap();
        }

        let observer = job.observer.client();
        for text in ["mapped", "mapped-and-read", "read-and-mapped"] {
            let inode = observer.lookup(directory, &name(text)).await.unwrap().inode;
            assert_eq!(read_file(&job.observer, inode).await.unwrap(), b"new");
        }
        assert_eq!(observer.lookup(directory, &name("open")).await.map(|attr| attr.size), Ok(11));
        assert_eq!(observer.lookup(directory, &name("rewritten")).await.map(|attr| attr.size), Ok(5));
        for text in ["read", "closed", "unused"] {
            assert_eq!(observer.lookup(directory, &name(text)).await.unwrap_err().errno, Errno::ENOENT, "{text}");
        }
    }
}

/// How the silent machine has changed the file.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Unsaved {
    Write,
    /// It has no lease.
    Store,
    /// Like `Store`, and the first machine has created the name again.
    StoreBesideNewFile,
}

/// The machine that writes the unlinked file returns later than the one that has unlinked it. The
/// longer silences end both sessions, and the longest outlasts the writer's last poll.
async fn beside_a_silent_writer(job: &Job) {
    let waiting = || MachineOptions { outage_timeout: Some(Duration::MAX), ..MachineOptions::default() };
    let machine = Machine::boot(&job.world, "earlier", waiting()).await;
    let writer = Machine::boot(&job.world, "later", waiting()).await;
    machine.client().enable_async_names();
    let cases = [
        (Duration::ZERO, false, 3 * SILENCE),
        (Duration::ZERO, true, 3 * SILENCE),
        (8 * SILENCE, false, 3 * SILENCE),
        (8 * SILENCE, true, 3 * SILENCE),
        (Duration::ZERO, false, 150 * SILENCE),
    ];
    let kinds = [Unsaved::Write, Unsaved::Store, Unsaved::StoreBesideNewFile];
    for ((silence, changes_leader, delay), unsaved) in cases.into_iter().flat_map(|case| kinds.map(|kind| (case, kind)))
    {
        let directory = job.new_directory(&machine, job.directories[0]).await.unwrap();
        let inode = create(&machine, directory, "file", NewNode::File).await.unwrap();
        let old = SimFile::open(&machine, inode, UNSTAGED).await.unwrap();
        old.write(0, b"old").await.unwrap();
        old.close().await.unwrap();
        sleep(SILENCE).await;
        machine.link.set(LinkState::Down);
        machine.client().unlink(directory, &name("file")).await.unwrap();
        let mut named = inode;
        if unsaved == Unsaved::StoreBesideNewFile {
            named = create(&machine, directory, "file", NewNode::File).await.unwrap();
        }
        writer.client().lookup(directory, &name("file")).await.unwrap();
        let file = SimFile::open(&writer, inode, UNSTAGED).await.unwrap();
        if unsaved == Unsaved::Write {
            file.write(0, b"new").await.unwrap();
        } else {
            file.read_pages(0, 3).await.unwrap();
            // The writer returns its lease.
            read_file(&job.observer, inode).await.unwrap();
        }
        writer.link.set(LinkState::Down);
        sleep(silence).await;
        if changes_leader {
            job.world.nodes().into_iter().for_each(|node| job.world.crash(node));
            repair_all(&job.world).await;
        }
        machine.link.set(LinkState::Up);
        sleep(delay).await;
        writer.link.set(LinkState::Up);
        let stored = if unsaved == Unsaved::Write { Ok(()) } else { file.write_pages(0, b"new").await };
        let saved = stored.and(file.close().await);

        let case = format!("{silence:?}, {changes_leader}, {delay:?}, {unsaved:?}");
        let found = job.observer.client().lookup(directory, &name("file")).await;
        assert_eq!(found.map(|attr| attr.inode), Ok(named), "{case}");
        assert_eq!(saved.is_ok(), named == inode, "{case}");
        if named == inode {
            assert_eq!(read_file(&job.observer, inode).await.unwrap(), b"new", "{case}");
        }
        sleep(SILENCE).await;
    }
}

/// The other machine's session has ended before the revocation, so it cannot have opened the file.
async fn after_a_common_silence(job: &Job) {
    let waiting = || MachineOptions { outage_timeout: Some(Duration::MAX), ..MachineOptions::default() };
    let machine = Machine::boot(&job.world, "second", waiting()).await;
    let other = Machine::boot(&job.world, "first", waiting()).await;
    machine.client().enable_async_names();
    let directory = job.new_directory(&machine, job.directories[0]).await.unwrap();
    let inode = create(&machine, directory, "file", NewNode::File).await.unwrap();
    SimFile::open(&machine, inode, UNSTAGED).await.unwrap().close().await.unwrap();
    create(&other, job.directories[0], "joined", NewNode::File).await.unwrap();
    sleep(SILENCE).await;
    other.link.set(LinkState::Down);
    machine.link.set(LinkState::Down);
    machine.client().unlink(directory, &name("file")).await.unwrap();
    sleep(8 * SILENCE).await;
    other.link.set(LinkState::Up);
    other.client().lookup(directory, &name("file")).await.unwrap();
    machine.link.set(LinkState::Up);
    sleep(4 * SILENCE).await;

    let found = job.observer.client().lookup(directory, &name("file")).await;
    assert_eq!(found.unwrap_err().errno, Errno::ENOENT);
}

/// The machine creates the name again. Another one looks into the directory, and falls silent.
async fn with_a_reused_name(job: &Job) {
    let waiting = || MachineOptions { outage_timeout: Some(Duration::MAX), ..MachineOptions::default() };
    let machine = Machine::boot(&job.world, "reusing", waiting()).await;
    let other = Machine::boot(&job.world, "looking", waiting()).await;
    machine.client().enable_async_names();
    for silence in [Duration::ZERO, 8 * SILENCE] {
        let directory = job.new_directory(&machine, job.directories[0]).await.unwrap();
        for text in ["sent", "unsent"] {
            create(&machine, directory, text, NewNode::File).await.unwrap();
        }
        let tree = create(&machine, directory, "tree", NewNode::Directory { slot: directory.slot() }).await.unwrap();
        create(&machine, tree, "old", NewNode::File).await.unwrap();
        sleep(SILENCE).await;
        machine.link.set(LinkState::Down);
        machine.client().unlink(directory, &name("sent")).await.unwrap();
        sleep(Duration::from_millis(100)).await;
        machine.client().unlink(directory, &name("unsent")).await.unwrap();
        let new = create(&machine, directory, "unsent", NewNode::File).await.unwrap();
        create(&machine, directory, "temporary", NewNode::File).await.unwrap();
        machine.client().unlink(directory, &name("temporary")).await.unwrap();
        machine.client().unlink(tree, &name("old")).await.unwrap();
        machine.client().rmdir(directory, &name("tree")).await.unwrap();
        let meanwhile = async {
            other.client().lookup(directory, &name("sent")).await.unwrap();
            other.link.set(LinkState::Down);
            sleep(silence).await;
            machine.link.set(LinkState::Up);
        };
        let file = create(&machine, directory, "sent", NewNode::File);
        let tree = create(&machine, directory, "tree", NewNode::Directory { slot: directory.slot() });
        let (file, tree, ()) = futures::join!(file, tree, meanwhile);
        sleep(2 * SILENCE).await;
        other.link.set(LinkState::Up);

        machine.client().sync_directory(directory).await.unwrap();
        for (text, inode) in [("sent", file.unwrap()), ("tree", tree.unwrap()), ("unsent", new)] {
            assert_eq!(job.observer.client().lookup(directory, &name(text)).await.map(|attr| attr.inode), Ok(inode));
        }
        let temporary = job.observer.client().lookup(directory, &name("temporary")).await;
        assert_eq!(temporary.unwrap_err().errno, Errno::ENOENT);
        sleep(SILENCE).await;
    }
}

/// The other machine fills the removed directory, so the new one of that name is merged into it.
async fn with_a_refused_rmdir(job: &Job) {
    let waiting = MachineOptions { outage_timeout: Some(Duration::MAX), ..MachineOptions::default() };
    let machine = Machine::boot(&job.world, "remaking", waiting).await;
    machine.client().enable_async_names();
    let directory = job.new_directory(&machine, job.directories[0]).await.unwrap();
    let node = || NewNode::Directory { slot: directory.slot() };
    let tree = create(&machine, directory, "tree", node()).await.unwrap();
    sleep(SILENCE).await;
    machine.link.set(LinkState::Down);
    machine.client().rmdir(directory, &name("tree")).await.unwrap();
    let again = create(&machine, directory, "tree", node()).await.unwrap();
    let own = create(&machine, again, "own", NewNode::File).await.unwrap();
    job.machines[1].client().lookup(directory, &name("tree")).await.unwrap();
    let added = create(&job.machines[1], tree, "added", NewNode::File).await.unwrap();
    machine.link.set(LinkState::Up);

    assert_eq!(machine.client().sync_directory(directory).await.unwrap_err().errno, Errno::ENOTEMPTY);
    for (text, inode) in [("own", own), ("added", added)] {
        assert_eq!(job.observer.client().lookup(tree, &name(text)).await.map(|attr| attr.inode), Ok(inode));
    }
}

/// The other machine has got the delegation of a subdirectory, where it uses other names.
async fn into_an_adopted_directory(job: &Job) {
    let waiting = || MachineOptions { outage_timeout: Some(Duration::MAX), ..MachineOptions::default() };
    let machine = Machine::boot(&job.world, "maker", waiting()).await;
    let other = Machine::boot(&job.world, "adopter", waiting()).await;
    machine.client().enable_async_names();
    other.client().enable_async_names();
    for other_link in [LinkState::Up, LinkState::Down] {
        let directory = job.new_directory(&machine, job.directories[0]).await.unwrap();
        let below = create(&machine, directory, "below", NewNode::Directory { slot: directory.slot() }).await.unwrap();
        create(&machine, below, "old", NewNode::File).await.unwrap();
        sleep(SILENCE).await;
        machine.link.set(LinkState::Down);
        machine.client().unlink(below, &name("old")).await.unwrap();
        let new = create(&machine, below, "new", NewNode::File).await.unwrap();
        other.client().lookup(directory, &name("below")).await.unwrap();
        sleep(SILENCE).await;
        for index in 0..40 {
            create(&other, below, &format!("other-{index}"), NewNode::File).await.unwrap();
        }
        other.link.set(other_link);
        machine.link.set(LinkState::Up);
        machine.client().sync_directory(below).await.unwrap();
        other.link.set(LinkState::Up);
        other.client().sync_directory(below).await.unwrap();

        let observer = job.observer.client();
        assert_eq!(observer.lookup(below, &name("new")).await.map(|attr| attr.inode), Ok(new));
        assert_eq!(observer.lookup(below, &name("old")).await.unwrap_err().errno, Errno::ENOENT);
        observer.lookup(below, &name("other-39")).await.unwrap();
        sleep(SILENCE).await;
    }
}

/// The successor reports the refusal that its predecessor would have got.
async fn of_a_crashed_worker(job: &Job) {
    let waiting = MachineOptions { outage_timeout: Some(Duration::MAX), ..MachineOptions::default() };
    let machine = Machine::boot(&job.world, "crashing", waiting).await;
    for silence in [SILENCE, 8 * SILENCE] {
        machine.client().enable_async_names();
        let directory = job.new_directory(&machine, job.directories[0]).await.unwrap();
        let inode = create(&machine, directory, "file", NewNode::File).await.unwrap();
        sleep(SILENCE).await;
        machine.link.set(LinkState::Down);
        machine.client().unlink(directory, &name("file")).await.unwrap();
        let meanwhile = async {
            sleep(silence).await;
            job.machines[1].client().lookup(directory, &name("file")).await.unwrap();
            write_elsewhere(job, inode, b"newer").await;
            machine.link.set(LinkState::Up);
        };
        let crash = async {
            sleep(Duration::from_secs(1)).await;
            machine.crash(Duration::ZERO).await;
        };
        futures::join!(crash, meanwhile);
        sleep(2 * SILENCE).await;

        assert_eq!(machine.client().sync_directory(directory).await.unwrap_err().errno, Errno::ESTALE);
        assert_eq!(read_file(&job.observer, inode).await.unwrap(), b"newer");
    }
}

/// The leader that has revoked the delegation is gone before it could tell the holder.
async fn after_a_forgotten_revocation(job: &Job) {
    let waiting = MachineOptions { outage_timeout: Some(Duration::MAX), ..MachineOptions::default() };
    let machine = Machine::boot(&job.world, "revoked", waiting).await;
    for is_frozen in [false, true] {
        let directory = job.new_directory(&machine, job.directories[0]).await.unwrap();
        let inode = create(&machine, directory, "old", NewNode::File).await.unwrap();
        let file = SimFile::open(&machine, inode, UNSTAGED).await.unwrap();
        file.write(0, b"old").await.unwrap();
        file.close().await.unwrap();
        sleep(SILENCE).await;
        machine.link.set(LinkState::Down);
        machine.set_frozen(is_frozen);
        let added = create(&job.machines[1], directory, "added", NewNode::File).await.unwrap();
        write_elsewhere(job, inode, b"newer").await;
        job.world.nodes().into_iter().for_each(|node| job.world.crash(node));
        repair_all(&job.world).await;
        machine.set_frozen(false);
        machine.link.set(LinkState::Up);
        sleep(2 * SILENCE).await;

        let client = machine.client();
        assert_eq!(client.lookup(directory, &name("added")).await.map(|attr| attr.inode), Ok(added));
        assert_eq!(client.lookup(directory, &name("old")).await.map(|attr| attr.size), Ok(5));
        assert_eq!(read_file(&machine, inode).await.unwrap(), b"newer");
    }
}

/// A hole whose pages the first machine's kernel has. That machine keeps its lease.
async fn map_zeros(job: &Job, size: usize) -> SimFile<'_> {
    let mapper = SimFile::open(&job.machines[0], job.shared_file().await, UNSTAGED).await.unwrap();
    mapper.truncate(size as u64).await.unwrap();
    mapper.sync().await.unwrap();
    mapper.read_pages(0, size).await.unwrap();
    sleep(SILENCE).await;
    mapper
}

/// The other machine makes the file again, and leaves zeros where the program has stored.
async fn in_a_recreated_file(job: &Job) {
    let mapper = map_zeros(job, 3).await;
    job.machines[0].set_frozen(true);
    // The new leader does not know that the file has another writer.
    job.world.nodes().into_iter().for_each(|node| job.world.crash(node));
    repair_all(&job.world).await;
    sleep(SILENCE).await;
    let other = SimFile::open(&job.machines[1], mapper.inode, OpenMode { truncate: true, ..UNSTAGED }).await.unwrap();
    other.sync().await.unwrap();
    other.write(2, b"n").await.unwrap();
    other.close().await.unwrap();
    job.machines[0].set_frozen(false);
    sleep(SILENCE).await;
    mapper.write_pages(0, b"o\0\0").await.unwrap_err();
}

/// The machine freezes while pages that needed no merge wait for their project's bandwidth.
async fn in_waiting_pages(job: &Job) {
    let policy = QosPolicy { write_bytes: Some(32 << 10), ..QosPolicy::default() };
    for directory in &job.directories {
        projects::change(&job.world, *directory, ProjectChange::Qos(policy)).await;
    }
    sleep(2 * SILENCE).await;
    let mut pages = vec![0; 1 << 20];
    pages[1] = b'o';
    let mapper = map_zeros(job, pages.len()).await;
    let meanwhile = async {
        sleep(Duration::from_secs(1)).await;
        job.machines[0].set_frozen(true);
        write_elsewhere(job, mapper.inode, b"n").await;
        job.machines[0].set_frozen(false);
        mapper.stat().await.unwrap();
    };
    futures::join!(mapper.write_pages(0, &pages), meanwhile).0.unwrap();
    mapper.sync().await.unwrap();
    assert_eq!(read_file(&job.observer, mapper.inode).await.unwrap()[..2], *b"no");
}

/// The program has stored into the second byte of a page before its machine froze.
async fn in_a_mapping(job: &Job) {
    let machine = &job.machines[0];
    for (newer, expected) in [(&b"n"[..], b"no."), (b"no", b"no."), (b"new", b"new")] {
        for pause in [Duration::ZERO, 2 * SILENCE] {
            let inode = job.shared_file().await;
            write_elsewhere(job, inode, b"...").await;
            let mapper = SimFile::open(machine, inode, UNSTAGED).await.unwrap();
            mapper.read_pages(0, 4096).await.unwrap();
            sleep(SILENCE).await;
            machine.set_frozen(true);
            sleep(SILENCE).await;
            write_elsewhere(job, inode, newer).await;
            machine.set_frozen(false);
            sleep(pause).await;
            let synced = mapper.write_pages(0, b".o.").await.and(mapper.sync().await);
            mapper.close().await.ok();
            assert_eq!(read_file(&job.observer, inode).await.unwrap(), expected, "after {pause:?}");
            assert_eq!(synced.is_err(), newer == b"new");
        }
    }
}

/// The worker dies during its silence or after it, so its successor has not seen that silence.
async fn in_a_mapping_of_a_crashed_worker(job: &Job) {
    let machine = &job.machines[0];
    for pause in [Duration::ZERO, SILENCE] {
        let inode = job.shared_file().await;
        write_elsewhere(job, inode, b"...").await;
        let mapper = SimFile::open(machine, inode, UNSTAGED).await.unwrap();
        mapper.read_pages(0, 4096).await.unwrap();
        machine.link.set(LinkState::Down);
        sleep(SILENCE).await;
        write_elsewhere(job, inode, b"new").await;
        machine.link.set(LinkState::Up);
        sleep(pause).await;
        machine.crash(Duration::ZERO).await;
        sleep(SILENCE).await;
        mapper.write_pages(0, b".o.").await.unwrap_err();
        mapper.close().await.ok();
        assert_eq!(read_file(&job.observer, inode).await.unwrap(), b"new");
    }
}

/// The writer reaches the new leader a moment after the reader.
pub async fn at_a_new_leader(job: &Job) {
    let inode = job.shared_file().await;
    let machine = &job.machines[0];
    let writer = SimFile::open(machine, inode, UNSTAGED).await.unwrap();
    let reader = SimFile::open(&job.machines[1], inode, UNSTAGED).await.unwrap();
    sleep(SILENCE).await;
    writer.write(0, b"unsynced").await.unwrap();
    machine.set_frozen(true);
    job.world.nodes().into_iter().for_each(|node| job.world.crash(node));
    repair_all(&job.world).await;
    job.machines[1].client().meta().getattr(inode).await.unwrap();
    let thaw = async {
        sleep(Duration::from_millis(200)).await;
        machine.set_frozen(false);
    };
    assert_eq!(futures::join!(reader.stat(), thaw).0, Ok(8));
}
