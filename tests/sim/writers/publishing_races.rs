//! A temporary file is renamed over a good one, in orders of events that random faults rarely
//! produce. The writer ignores the result of `close`.

use std::time::Duration;

use futures::future::try_join_all;
use pando_client::OpenMode;
use pando_segments::{Fault, StoreOperation};
use pando_types::command::NewNode;
use pando_types::{Errno, InodeId};
use tokio::time::sleep;

use super::file::{SimFile, WRITE, read_file};
use super::job::{Job, create, name};
use super::link::LinkState;
use super::machine::{DirectoryEntry, Machine, MachineOptions};
use crate::faults::repair_all;
use crate::world::TIMEOUT;

/// Too large for the log, and small enough for `--async-close`.
const MODEL_BYTES: usize = 600_000;
const OLD: u8 = 1;
const NEW: u8 = 2;
const BEYOND_A_DEADLINE: Duration = Duration::from_secs(45);

pub async fn run_all(job: &Job) {
    let plain = Machine::boot(&job.world, "plain", MachineOptions::default()).await;
    for link in [LinkState::Down, LinkState::LosesAnswers, LinkState::DelaysChanges] {
        close_while_cut_off(job, &plain, link).await;
    }
    for outage_seconds in 58..68 {
        closes_queue_up_in_an_outage(job, &plain, Duration::from_secs(outage_seconds)).await;
    }
    for append in [false, true] {
        close_fails_and_a_copy_of_the_descriptor_saves(job, &plain, append).await;
    }
    for is_replaced in [false, true] {
        rename_without_an_answer(job, &plain, is_replaced).await;
    }
    for is_stored in [true, false] {
        open_file_is_published_by_another_machine(job, &plain, is_stored).await;
    }
    let options = MachineOptions { outage_timeout: Some(Duration::MAX), ..MachineOptions::default() };
    let writer = Machine::boot(&job.world, "patient", options).await;
    let options = MachineOptions { outage_timeout: Some(Duration::MAX), ..MachineOptions::default() };
    let publisher = Machine::boot(&job.world, "publisher", options).await;
    for is_lost in [false, true] {
        rename_waits_for_the_store_of_another_machine(job, &writer, &publisher, is_lost).await;
    }
    for append in [false, true] {
        for fate in [WriterFate::Stays, WriterFate::Returns, WriterFate::IsLost, WriterFate::IsLostWithLeaders] {
            lookup_waits_for_the_store_of_another_machine(job, &writer, &publisher, append, fate).await;
        }
    }

    let options = MachineOptions { async_close: true, ..MachineOptions::default() };
    let hasty = Machine::boot(&job.world, "hasty", options).await;
    for fault in [Fault::Refuse, Fault::Throttle] {
        store_fails_after_an_early_close(job, &hasty, fault).await;
        file_is_rewritten_after_an_early_close(job, &hasty, fault).await;
    }
    directory_is_synced_after_an_early_close(job, &hasty).await;
    link_fails_at_an_early_close(job, &hasty).await;
    for emptying in [Emptying::Open, Emptying::Truncate] {
        for syncs_directory in [false, true] {
            file_is_emptied_after_an_early_close(job, &hasty, emptying, syncs_directory).await;
        }
    }

    let options = MachineOptions { has_staging: true, ..MachineOptions::default() };
    let staging = Machine::boot(&job.world, "staging", options).await;
    for publisher in [&staging, &plain] {
        staged_file_replaces_a_stored_one(job, &staging, publisher).await;
    }
    stored_file_is_saved_again_in_place(job, &staging).await;
    for returns in [true, false] {
        stranded_file_is_renamed_over_a_stored_one(job, &staging, returns).await;
    }
}

/// A good model, and an open temporary file with the unsaved data of its successor.
struct Save<'a> {
    file: SimFile<'a>,
    names: SaveNames,
}

#[derive(Clone, Copy)]
struct SaveNames {
    temporary: DirectoryEntry,
    model: DirectoryEntry,
}

async fn begin_save<'a>(job: &Job, machine: &'a Machine, mode: OpenMode) -> Save<'a> {
    let parent = job.new_directory(machine, job.directories[0]).await.unwrap();
    let open = async |name, mode| {
        SimFile::open(machine, create(machine, parent, name, NewNode::File).await.unwrap(), mode).await.unwrap()
    };
    let old = open("model", OpenMode { staged: false, ..WRITE }).await;
    old.write(0, &vec![OLD; MODEL_BYTES]).await.unwrap();
    old.sync().await.unwrap();
    old.close().await.unwrap();
    let file = open("model.tmp", mode).await;
    file.sync().await.unwrap();
    file.write(0, &vec![NEW; MODEL_BYTES]).await.unwrap();
    let temporary = DirectoryEntry { parent, name: "model.tmp" };
    Save { file, names: SaveNames { temporary, model: DirectoryEntry { parent, name: "model" } } }
}

impl SaveNames {
    async fn publish(self, machine: &Machine) -> Result<(), Errno> {
        machine.rename(self.temporary, self.model).await.map_err(|error| error.errno)
    }

    async fn model(self, job: &Job) -> InodeId {
        job.observer.client().lookup(self.model.parent, &name(self.model.name)).await.unwrap().inode
    }

    async fn assert_model_is(self, job: &Job, byte: u8) {
        let content = read_file(&job.observer, self.model(job).await).await.unwrap();
        assert!(content == vec![byte; MODEL_BYTES], "the model has {} bytes of {:?}", content.len(), content.first());
    }
}

/// The `close` waits, so nobody learns too early that the file is finished.
async fn close_while_cut_off(job: &Job, machine: &Machine, link: LinkState) {
    let Save { file, names } = begin_save(job, machine, WRITE).await;
    machine.link.set(link);
    let outage = async {
        sleep(3 * BEYOND_A_DEADLINE).await;
        machine.link.set(LinkState::Up);
    };
    let save = async {
        file.close().await.ok();
        let is_published = names.publish(&job.observer).await.is_ok();
        names.assert_model_is(job, if is_published { NEW } else { OLD }).await;
    };
    futures::join!(outage, save);
}

/// Whenever the outage ends, no `close` returns the error that it has met before.
async fn closes_queue_up_in_an_outage(job: &Job, machine: &Machine, outage: Duration) {
    let parent = job.directories[1];
    let mut files = Vec::new();
    for _ in 0..6 {
        let inode = create(machine, parent, &job.unique().to_string(), NewNode::File).await.unwrap();
        files.push(SimFile::open(machine, inode, WRITE).await.unwrap());
        files.last().unwrap().write(0, &[NEW; 20_000]).await.unwrap();
    }
    machine.link.set(LinkState::Down);
    let repair = async {
        sleep(outage).await;
        machine.link.set(LinkState::Up);
    };
    let (closed, ()) = futures::join!(try_join_all(files.into_iter().map(SimFile::close)), repair);
    assert!(closed.is_ok(), "after {outage:?}: {closed:?}");
}

/// The file is damaged from the failed `close` on, although no data is dropped.
async fn close_fails_and_a_copy_of_the_descriptor_saves(job: &Job, machine: &Machine, append: bool) {
    let Save { file, names } = begin_save(job, machine, OpenMode { append, ..WRITE }).await;
    machine.store_faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX);
    file.close_copy().await.unwrap_err();
    assert_eq!(names.publish(&job.observer).await, Err(Errno::EIO));
    machine.store_faults.clear();
    file.close().await.unwrap();
    names.publish(&job.observer).await.unwrap();
    names.assert_model_is(job, NEW).await;
}

/// The writer is replacing the file, so it does not commit for the publisher's lookup.
async fn begin_replacement<'a>(job: &Job, writer: &'a Machine, publisher: &Machine) -> Save<'a> {
    let Save { file, names } = begin_save(job, writer, WRITE).await;
    let look_up = async || publisher.client().lookup(names.temporary.parent, &name(names.temporary.name)).await;
    // It recalls the delegation.
    look_up().await.unwrap();
    file.truncate(1).await.unwrap();
    file.sync().await.unwrap();
    file.truncate(0).await.unwrap();
    file.write(0, &vec![NEW; MODEL_BYTES]).await.unwrap();
    assert_eq!(look_up().await.unwrap().size, 1);
    Save { file, names }
}

/// The outage ends, or the writer's machine is lost in it.
async fn rename_waits_for_the_store_of_another_machine(
    job: &Job,
    writer: &Machine,
    publisher: &Machine,
    is_lost: bool,
) {
    let Save { file: _file, names } = begin_replacement(job, writer, publisher).await;
    writer.store_faults.inject(StoreOperation::Put, Fault::Throttle, u32::MAX);
    let outage = async {
        sleep(BEYOND_A_DEADLINE).await;
        if is_lost {
            writer.reboot(false).await;
        }
        writer.store_faults.clear();
    };
    let (published, ()) = futures::join!(names.publish(publisher), outage);

    assert_eq!(published, if is_lost { Err(Errno::EIO) } else { Ok(()) });
    sleep(BEYOND_A_DEADLINE).await;
    names.assert_model_is(job, if is_lost { OLD } else { NEW }).await;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriterFate {
    Stays,
    /// It is cut off for a while.
    Returns,
    IsLost,
    IsLostWithLeaders,
}

/// The kernel looks the file up before it sends the rename, so the rename itself meets no writer.
async fn lookup_waits_for_the_store_of_another_machine(
    job: &Job,
    writer: &Machine,
    publisher: &Machine,
    append: bool,
    fate: WriterFate,
) {
    let Save { file, names } = begin_save(job, writer, OpenMode { append, ..WRITE }).await;
    writer.store_faults.inject(StoreOperation::Put, Fault::Throttle, u32::MAX);
    let publish = async {
        sleep(Duration::from_secs(1)).await;
        publisher.client().lookup(names.temporary.parent, &name(names.temporary.name)).await.unwrap();
        names.publish(publisher).await
    };
    let outage = async {
        sleep(BEYOND_A_DEADLINE).await;
        assert_eq!(job.observer.client().count_lost_files(file.inode).await.unwrap(), 0, "a wait is no damage");
        match fate {
            WriterFate::Stays => {}
            WriterFate::Returns => {
                writer.link.set(LinkState::Down);
                sleep(BEYOND_A_DEADLINE).await;
                writer.link.set(LinkState::Up);
            }
            WriterFate::IsLost => writer.reboot(false).await,
            WriterFate::IsLostWithLeaders => {
                job.world.nodes().into_iter().for_each(|node| job.world.crash(node));
                futures::join!(writer.reboot(false), repair_all(&job.world));
            }
        }
        writer.store_faults.clear();
    };
    let (published, ()) = futures::join!(publish, outage);

    assert_eq!(published, if fate == WriterFate::Stays { Ok(()) } else { Err(Errno::EIO) }, "{fate:?}");
    let is_lost = matches!(fate, WriterFate::IsLost | WriterFate::IsLostWithLeaders);
    if !is_lost {
        file.close().await.unwrap();
    }
    if fate == WriterFate::Returns {
        names.publish(publisher).await.unwrap();
    }
    sleep(BEYOND_A_DEADLINE).await;
    names.assert_model_is(job, if is_lost { OLD } else { NEW }).await;
}

/// The writer's machine is lost afterwards.
async fn open_file_is_published_by_another_machine(job: &Job, machine: &Machine, is_stored: bool) {
    let publisher = &job.machines[1];
    let Save { file: _file, names } = begin_replacement(job, machine, publisher).await;
    if !is_stored {
        machine.store_faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX);
    }
    assert_eq!(names.publish(publisher).await, if is_stored { Ok(()) } else { Err(Errno::EIO) });
    machine.reboot(false).await;
    sleep(BEYOND_A_DEADLINE).await;
    names.assert_model_is(job, if is_stored { NEW } else { OLD }).await;
}

/// The shard keeps the replaced file for the mount, which has to find that out.
async fn rename_without_an_answer(job: &Job, machine: &Machine, is_replaced: bool) {
    let Save { file, names } = begin_save(job, machine, WRITE).await;
    file.close().await.unwrap();
    let old = names.model(job).await;
    machine.link.set(LinkState::LosesAnswers);
    assert_eq!(names.publish(machine).await, Err(Errno::EIO));
    machine.link.set(LinkState::Up);
    if is_replaced {
        machine.crash(Duration::ZERO).await;
    }
    sleep(BEYOND_A_DEADLINE).await;
    names.assert_model_is(job, NEW).await;
    let meta = job.observer.client().meta().clone();
    meta.forget_silent_clients().await.unwrap();
    meta.collect(TIMEOUT).await.unwrap();
    assert_eq!(meta.getattr(old).await.unwrap_err().errno, Errno::ENOENT, "the replaced file stays");
}

/// A busy store keeps the commit running for longer than a recall waits.
async fn store_fails_after_an_early_close(job: &Job, machine: &Machine, fault: Fault) {
    let Save { file, names } = begin_save(job, machine, WRITE).await;
    machine.store_faults.inject(StoreOperation::Put, fault, u32::MAX);
    file.close().await.unwrap();
    assert_eq!(names.publish(&job.observer).await, Err(Errno::EIO), "{fault:?}");
    machine.store_faults.clear();
    sleep(2 * BEYOND_A_DEADLINE).await;
    names.publish(&job.observer).await.unwrap();
    names.assert_model_is(job, NEW).await;
}

/// The cut is longer than the servers wait for other silent mounts.
async fn link_fails_at_an_early_close(job: &Job, machine: &Machine) {
    let Save { file, names } = begin_save(job, machine, WRITE).await;
    machine.link.set(LinkState::Down);
    file.close().await.unwrap();
    let repair = async {
        sleep(Duration::from_secs(12)).await;
        machine.link.set(LinkState::Up);
    };
    let publish = async {
        names.publish(&job.observer).await.unwrap();
        names.assert_model_is(job, NEW).await;
    };
    futures::join!(repair, publish);
}

#[derive(Debug, Clone, Copy)]
enum Emptying {
    Open,
    Truncate,
}

/// Others read the closed content until the replacement is closed too.
async fn file_is_emptied_after_an_early_close(job: &Job, machine: &Machine, emptying: Emptying, syncs_directory: bool) {
    let Save { file, names } = begin_save(job, machine, WRITE).await;
    let inode = file.inode;
    file.close().await.unwrap();
    let empty = async {
        let truncate = matches!(emptying, Emptying::Open);
        let file = SimFile::open(machine, inode, OpenMode { truncate, ..WRITE }).await.unwrap();
        if !truncate {
            file.truncate(0).await.unwrap();
        }
        file.write(0, &[OLD; 100]).await.unwrap();
        file
    };
    let sync = async {
        if syncs_directory {
            sync_directory(machine, names.model.parent).await.unwrap();
        }
    };
    let (file, ()) = futures::join!(empty, sync);
    sleep(BEYOND_A_DEADLINE).await;
    // The lookup recalls the delegation.
    names.model(job).await;
    let content = read_file(&job.observer, inode).await.unwrap();
    assert!(content == vec![NEW; MODEL_BYTES], "{emptying:?} has left {} bytes", content.len());
    file.write(100, &[OLD; 100]).await.unwrap();
    file.close().await.unwrap();
    assert_eq!(read_file(&job.observer, inode).await.unwrap(), [OLD; 200]);
}

/// The directory's `fsync` and its rename fail until the store is back.
async fn directory_is_synced_after_an_early_close(job: &Job, machine: &Machine) {
    let run = job.new_directory(machine, job.directories[0]).await.unwrap();
    let step = create(machine, run, "step", NewNode::Directory { slot: run.slot() }).await.unwrap();
    let inode = create(machine, step, "model", NewNode::File).await.unwrap();
    let file = SimFile::open(machine, inode, WRITE).await.unwrap();
    file.write(0, &vec![NEW; MODEL_BYTES]).await.unwrap();
    machine.store_faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX);
    file.close().await.unwrap();
    let from = DirectoryEntry { parent: run, name: "step" };
    let to = DirectoryEntry { parent: run, name: "published" };
    sync_directory(machine, step).await.unwrap_err();
    machine.rename(from, to).await.unwrap_err();
    machine.store_faults.clear();
    sync_directory(machine, step).await.unwrap();
    assert!(read_file(&job.observer, inode).await.unwrap() == vec![NEW; MODEL_BYTES]);
    machine.rename(from, to).await.unwrap();
}

async fn sync_directory(machine: &Machine, directory: InodeId) -> Result<(), Errno> {
    let synced = machine.call(move |client| async move { client.sync_directory(directory).await });
    synced.await.map_err(|error| error.errno)
}

/// The late data does not overwrite the newer content.
async fn file_is_rewritten_after_an_early_close(job: &Job, machine: &Machine, fault: Fault) {
    let Save { file, names } = begin_save(job, machine, WRITE).await;
    let inode = file.inode;
    machine.store_faults.inject(StoreOperation::Put, fault, u32::MAX);
    file.close().await.unwrap();
    // The lookup recalls the delegation.
    names.model(job).await;
    let rewritten = SimFile::open(&job.observer, inode, OpenMode { truncate: true, ..WRITE }).await.unwrap();
    rewritten.write(0, b"newer").await.unwrap();
    rewritten.sync().await.unwrap();
    rewritten.close().await.unwrap();
    assert!(read_file(machine, inode).await.unwrap() == b"newer", "the first writer reads its old data: {fault:?}");
    machine.store_faults.clear();
    sleep(2 * BEYOND_A_DEADLINE).await;
    assert!(read_file(&job.observer, inode).await.unwrap() == b"newer", "{fault:?}");
    assert_eq!(sync_directory(machine, names.model.parent).await, Err(Errno::EIO), "the dropped data is not reported");
}

/// The rename does not wait for the store, whichever machine makes it.
async fn staged_file_replaces_a_stored_one(job: &Job, writer: &Machine, publisher: &Machine) {
    let Save { file, names } = begin_save(job, writer, WRITE).await;
    writer.store_faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX);
    file.close().await.unwrap();
    names.publish(publisher).await.unwrap();
    writer.store_faults.clear();
    names.assert_model_is(job, NEW).await;
}

async fn stored_file_is_saved_again_in_place(job: &Job, machine: &Machine) {
    let Save { file, names } = begin_save(job, machine, WRITE).await;
    file.close().await.unwrap();
    machine.store_faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX);
    let file = SimFile::open(machine, names.model(job).await, OpenMode { truncate: true, ..WRITE }).await.unwrap();
    file.write(0, &vec![NEW; MODEL_BYTES]).await.unwrap();
    file.close().await.unwrap();
    machine.reboot(false).await;
    names.assert_model_is(job, NEW).await;
}

/// Nobody knows whether the machine will return, so the old file stays.
async fn stranded_file_is_renamed_over_a_stored_one(job: &Job, writer: &Machine, returns: bool) {
    let Save { file, names } = begin_save(job, writer, WRITE).await;
    writer.store_faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX);
    file.close().await.unwrap();
    writer.set_frozen(true);
    sleep(4 * BEYOND_A_DEADLINE).await;
    assert_eq!(names.publish(&job.observer).await, Err(Errno::EIO));
    writer.reboot(!returns).await;
    sleep(BEYOND_A_DEADLINE).await;
    assert_eq!(names.publish(&job.observer).await, if returns { Ok(()) } else { Err(Errno::EIO) });
    names.assert_model_is(job, if returns { NEW } else { OLD }).await;
}
