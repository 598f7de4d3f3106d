//! The store is down, so the log refuses a small file's data, and its commit waits for the store.
//! Meanwhile the mount makes more changes than its session's window holds.
//!
//! Oracle: those changes go on, and the file is whole after the outage, also after a crash.

use std::time::Duration;

use pando_client::OpenMode;
use pando_segments::{Fault, StoreOperation};
use pando_types::command::AttrChange;
use pando_types::limits::{LOGGED_DATA_BYTES_MAX, SESSION_WINDOW_OPS};
use tokio::time::{sleep, timeout};

use super::file::{SimFile, WRITE, read_file};
use super::job::Job;
use super::machine::Machine;

const UNSTAGED: OpenMode = OpenMode { staged: false, ..WRITE };
const FILE_BYTES: usize = LOGGED_DATA_BYTES_MAX - 1000;
/// More than the log takes.
const FILES_MAX: usize = 300;
/// A call that takes longer waits for the store.
const CALL_TIME_MAX: Duration = Duration::from_secs(10);

pub async fn run(job: &Job) {
    let machine = &job.machines[0];
    let bystander = job.shared_file().await;
    let stores = [&job.world.store_faults, &machine.store_faults];
    stores.iter().for_each(|faults| faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX));
    let waiting = save_until_one_waits(job, machine).await;

    for number in 0..SESSION_WINDOW_OPS + 10 {
        let change = AttrChange { uid: Some(number as u32), ..AttrChange::default() };
        let changed = machine.call(move |client| async move { client.meta().setattr(bystander, change, None).await });
        timeout(CALL_TIME_MAX, changed).await.expect("a change needs no store").unwrap();
    }
    if job.world.random.one_in(2) {
        machine.crash(Duration::ZERO).await;
    }

    stores.iter().for_each(|faults| faults.clear());
    let inode = waiting.inode;
    waiting.close().await.expect("an outage loses no data");
    assert!(read_file(&job.observer, inode).await.unwrap() == vec![7; FILE_BYTES], "the file differs");
}

async fn save_until_one_waits<'a>(job: &Job, machine: &'a Machine) -> SimFile<'a> {
    for _ in 0..FILES_MAX {
        let file = SimFile::open(machine, job.shared_file().await, UNSTAGED).await.unwrap();
        file.write(0, &vec![7; FILE_BYTES]).await.unwrap();
        let Ok(synced) = timeout(CALL_TIME_MAX, file.sync()).await else { return file };
        synced.unwrap();
        file.close().await.unwrap();
        sleep(CALL_TIME_MAX).await;
    }
    panic!("the log takes all files");
}
