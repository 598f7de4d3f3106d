//! Three ranks fill every third row of one file through their mappings, so all share each page.
//!
//! Oracle: no rank changes the bytes of another, so no fault may fail a call or lose a row.

use std::time::Duration;

use futures::future::try_join_all;
use pando_types::FsError;
use tokio::time::sleep;

use super::job::Job;
use super::link::LinkState;
use super::machine::crashed;
use super::rows::{OUTAGE, RANKS, ROW_BYTES, Table, value};
use crate::faults::repair_all;

const REQUEST_BYTES: usize = 128 << 10;
/// Such tables are committed in the inode, through the log, in a shared segment, and in their own.
const ROW_COUNTS: [usize; 4] = [6, 1024, 20_000, 200_000];

/// The pages of a rank's kernel, after the rank has stored its rows in them.
async fn fill_mapping(table: &Table<'_>, rank: usize, pass: u64) -> Vec<u8> {
    let mut pages = Vec::new();
    while pages.len() < table.rows * ROW_BYTES {
        let read = || table.files[rank].read_pages(pages.len() as u64, REQUEST_BYTES);
        let read = through_crashes(read).await.expect("a page fault succeeds");
        pages.extend_from_slice(&read);
    }
    for (row, bytes) in pages.chunks_mut(ROW_BYTES).enumerate().skip(rank).step_by(RANKS) {
        bytes.fill(value(row, pass));
    }
    pages
}

async fn fill_mappings(table: &Table<'_>, pass: u64) -> Vec<Vec<u8>> {
    futures::future::join_all((0..RANKS).map(|rank| fill_mapping(table, rank, pass))).await
}

/// The kernel sends a request again to a successor.
async fn through_crashes<T>(request: impl AsyncFn() -> Result<T, FsError>) -> Result<T, FsError> {
    loop {
        match request().await {
            Err(error) if error == crashed() => {}
            result => return result,
        }
    }
}

async fn write_back(table: &Table<'_>, rank: usize, mapping: &[u8]) -> Result<(), FsError> {
    for (number, pages) in mapping.chunks(REQUEST_BYTES).enumerate() {
        through_crashes(|| table.files[rank].write_pages((number * REQUEST_BYTES) as u64, pages)).await?;
    }
    Ok(())
}

async fn msync(table: &Table<'_>, rank: usize, mapping: &[u8]) -> Result<(), FsError> {
    write_back(table, rank, mapping).await?;
    table.files[rank].sync().await
}

async fn msync_from(table: &Table<'_>, first_rank: usize, mappings: &[Vec<u8>]) {
    let syncs = (first_rank..RANKS).map(|rank| msync(table, rank, &mappings[rank]));
    try_join_all(syncs).await.expect("every rank keeps its mapped rows");
}

pub async fn fill(job: &Job, table: &Table<'_>) -> Result<(), FsError> {
    let pass = job.unique();
    let mappings = fill_mappings(table, pass).await;
    job.pause().await;
    msync_from(table, 0, &mappings).await;
    table.check(pass).await
}

pub async fn sync_in_outages(job: &Job) {
    let table = Table::open(job, 1024).await;
    for cut_off in job.machines.iter().map(Some).chain([None]) {
        let pass = job.unique();
        let mappings = fill_mappings(&table, pass).await;
        match cut_off {
            Some(machine) => machine.link.set(LinkState::Down),
            None => job.world.nodes().into_iter().for_each(|node| job.world.crash(node)),
        }
        sleep(Duration::from_secs(5)).await;
        let repair = async {
            sleep(OUTAGE).await;
            job.machines.iter().for_each(|machine| machine.link.set(LinkState::Up));
            repair_all(&job.world).await;
        };
        futures::join!(msync_from(&table, 0, &mappings), repair);
        table.check(pass).await.unwrap();
    }
}

/// The first rank's pages are buffered when its lease goes to the others.
async fn sync_after_the_others(job: &Job, table: &Table<'_>, mappings: &[Vec<u8>]) -> Result<(), FsError> {
    write_back(table, 0, &mappings[0]).await.unwrap();
    job.machines[0].link.set(LinkState::Down);
    let meanwhile = async {
        msync_from(table, 1, mappings).await;
        sleep(*job.world.random.pick(&[Duration::ZERO, OUTAGE])).await;
        job.machines[0].link.set(LinkState::Up);
    };
    futures::join!(table.files[0].sync(), meanwhile).0
}

pub async fn cut_during_a_sync(job: &Job) {
    for rows in ROW_COUNTS {
        let table = Table::open(job, rows).await;
        for _ in 0..2 {
            let pass = job.unique();
            let mut mappings = fill_mappings(&table, pass).await;
            sync_after_the_others(job, &table, &mappings).await.expect("nobody has changed the first rank's rows");
            table.check(pass).await.unwrap();
            // Its kernel still has pages without the rows of the others.
            for byte in [0, value(0, pass)] {
                mappings[0][0] = byte;
                msync(&table, 0, &mappings[0]).await.unwrap();
            }
            table.check(pass).await.unwrap();
        }
        table.close().await;
    }
    cut_before_a_conflict(job).await;
    job.unmount().await;
    job.check_nothing_leaks().await;
}

async fn cut_before_a_conflict(job: &Job) {
    let table = Table::open(job, 1024).await;
    let pass = job.unique();
    let mut mappings = fill_mappings(&table, pass).await;
    let later = value(0, pass + 1);
    mappings[1][0] = later;
    sync_after_the_others(job, &table, &mappings).await.unwrap_err();
    assert_eq!(table.files[1].read_fresh(0, 1).await.unwrap()[..], [later]);
    table.files[0].truncate(0).await.unwrap();
    table.files[0].sync().await.unwrap();
    for file in table.files {
        file.close().await.ok();
    }
}

/// The first rank's pages are dirty while its mount gets a new worker.
pub async fn sync_after_a_take_over(job: &Job) {
    let machine = &job.machines[0];
    for rows in ROW_COUNTS {
        let table = Table::open(job, rows).await;
        for is_crash in [true, false, true] {
            let pass = job.unique();
            let mappings = fill_mappings(&table, pass).await;
            msync_from(&table, 1, &mappings).await;
            for _ in 0..2 {
                if is_crash { machine.crash(Duration::ZERO).await } else { machine.replace().await }
            }
            msync(&table, 0, &mappings[0]).await.expect("the successor has the bases of the pages");
            table.check(pass).await.unwrap();
        }
        table.close().await;
    }
}

/// The stores come after the truncation, so they are not late, wherever the crash falls.
pub async fn map_again_after_a_truncation(job: &Job) {
    for crashes_first in [true, false] {
        let table = Table::open(job, 1024).await;
        let old = fill_mapping(&table, 0, job.unique()).await;
        msync(&table, 0, &old).await.unwrap();
        let other = &table.files[1];
        other.truncate(0).await.unwrap();
        other.truncate(old.len() as u64).await.unwrap();
        other.sync().await.unwrap();
        if crashes_first {
            job.machines[0].crash(Duration::ZERO).await;
        }
        let pass = job.unique();
        let mappings = fill_mappings(&table, pass).await;
        if !crashes_first {
            job.machines[0].crash(Duration::ZERO).await;
        }
        msync_from(&table, 0, &mappings).await;
        table.check(pass).await.unwrap();
        table.close().await;
    }
}
