//! One machine repeats `>`, `>>` and renames, for which it keeps content maps, leases and absent
//! names. Now and then another machine takes a turn.
//!
//! Oracle: a vector of bytes and a set of names, which get the same calls.

use std::collections::BTreeSet;
use std::time::Duration;

use pando_client::OpenMode;
use pando_types::command::{AttrChange, NewNode, RenameMode};
use pando_types::{Errno, InodeId};
use tokio::time::sleep;

use super::file::{SimFile, WRITE, read_file};
use super::job::{Job, create, name};
use super::machine::Machine;

const APPEND: OpenMode = OpenMode { append: true, staged: false, ..WRITE };

pub async fn run(job: &Job) {
    append_in_turns(job).await;
    replace_in_turns(job).await;
    reopen_after_a_recall(job).await;
    rename_in_turns(job).await;
}

async fn next_machine(job: &Job) -> &Machine {
    let random = &job.world.random;
    if random.one_in(30) {
        sleep(Duration::from_millis(random.below(3000))).await;
    }
    if random.one_in(8) { random.pick(&job.machines) } else { &job.machines[0] }
}

async fn find(machine: &Machine, directory: InodeId, text: &str) -> Option<InodeId> {
    let name = name(text);
    match machine.call(move |client| async move { client.lookup(directory, &name).await }).await {
        Err(error) if error.errno == Errno::ENOENT => None,
        found => Some(found.unwrap().inode),
    }
}

async fn append_in_turns(job: &Job) {
    let (random, directory) = (&job.world.random, job.directories[0]);
    create(&job.machines[1], directory, "log", NewNode::File).await.unwrap();
    let mut model = Vec::new();
    for step in 0..400 {
        let machine = next_machine(job).await;
        let inode = find(machine, directory, "log").await.unwrap();
        if random.one_in(25) {
            model.truncate(random.below(model.len() as u64 + 1) as usize);
            let size = Some(model.len() as u64);
            let truncate = move |client: pando_client::Client| async move {
                client.setattr(inode, AttrChange::default(), size, None).await
            };
            machine.call(truncate).await.unwrap();
            continue;
        }
        let file = SimFile::open(machine, inode, APPEND).await.unwrap();
        let line = vec![step as u8 | 1; *random.pick(&[5, 5, 200, 3000])];
        file.write(0, &line).await.unwrap();
        model.extend(line);
        if random.one_in(10) {
            assert!(read_file(next_machine(job).await, inode).await.unwrap() == model, "a read in step {step}");
        }
        assert_eq!(file.stat().await.unwrap(), model.len() as u64, "the size in step {step}");
        file.close().await.unwrap();
        if random.one_in(10) {
            assert!(read_file(random.pick(&job.machines), inode).await.unwrap() == model, "a read after step {step}");
        }
    }
}

async fn replace_in_turns(job: &Job) {
    let random = &job.world.random;
    let directory = job.directories[0];
    create(&job.machines[1], directory, "status", NewNode::File).await.unwrap();
    let mut model = Vec::new();
    for step in 0..400 {
        let machine = next_machine(job).await;
        let inode = find(machine, directory, "status").await.unwrap();
        // Some writers edit what the last one has left.
        let truncate = !random.one_in(5);
        let file = SimFile::open(machine, inode, OpenMode { truncate, staged: false, ..WRITE }).await.unwrap();
        if truncate {
            model.clear();
        }
        for _ in 0..random.below(3) {
            let offset = *random.pick(&[0, 0, 0, 100, 70_000]);
            let data = vec![step as u8 | 1; *random.pick(&[5, 200, 3000, 20_000])];
            file.write(offset as u64, &data).await.unwrap();
            model.resize(model.len().max(offset + data.len()), 0);
            model[offset..][..data.len()].copy_from_slice(&data);
        }
        if random.one_in(10) {
            model.resize(random.below(100_000) as usize, 0);
            file.truncate(model.len() as u64).await.unwrap();
        }
        assert_eq!(file.stat().await.unwrap(), model.len() as u64, "the size in step {step}");
        file.close().await.unwrap();
        if random.one_in(3) {
            assert!(read_file(next_machine(job).await, inode).await.unwrap() == model, "a read after step {step}");
        }
    }
}

/// The lease that outlasts a close ends with the recall of a later one.
async fn reopen_after_a_recall(job: &Job) {
    let writer = &job.machines[0];
    let reader = &job.machines[1];
    let directory = job.directories[0];
    create(reader, directory, "reopened", NewNode::File).await.unwrap();
    let editing = OpenMode { staged: false, ..WRITE };
    for step in 0..20 {
        sleep(Duration::from_millis(job.world.random.below(2000))).await;
        let inode = find(writer, directory, "reopened").await.unwrap();
        let file = SimFile::open(writer, inode, OpenMode { truncate: true, ..editing }).await.unwrap();
        file.write(0, b"old").await.unwrap();
        file.close().await.unwrap();
        // After this change the next open asks the shard, and gets a new lease.
        let change = AttrChange { mode: Some(0o666), ..AttrChange::default() };
        writer.call(move |client| async move { client.setattr(inode, change, None, None).await }).await.unwrap();
        let file = SimFile::open(writer, inode, editing).await.unwrap();
        assert_eq!(read_file(reader, inode).await.unwrap(), b"old");
        file.close().await.unwrap();
        let file = SimFile::open(writer, inode, editing).await.unwrap();
        file.write(0, b"new").await.unwrap();
        assert_eq!(read_file(reader, inode).await.unwrap(), b"new", "in step {step}");
        file.close().await.unwrap();
    }
}

async fn rename_in_turns(job: &Job) {
    let (random, directory) = (&job.world.random, job.directories[0]);
    let mut names = BTreeSet::new();
    for step in 0..600 {
        let machine = if step % 100 < 70 { &job.machines[0] } else { next_machine(job).await };
        let [old, new] = [(); 2].map(|()| format!("name-{}", random.below(60)));
        for text in [&old, &new] {
            assert_eq!(find(machine, directory, text).await.is_some(), names.contains(text), "{text} in step {step}");
        }
        if names.remove(&old) {
            let (from, to) = (name(&old), name(&new));
            let rename = move |client: pando_client::Client| async move {
                client.rename(directory, &from, directory, &to, RenameMode::Replace).await
            };
            machine.call(rename).await.unwrap();
            names.insert(new);
        } else if random.one_in(4) {
            create(machine, directory, &old, NewNode::File).await.unwrap();
            names.insert(old);
        }
    }
}
