//! One machine keeps mapped pages while their earlier content leaves the file.
//!
//! Oracle: writing the pages succeeds, and changes no byte that the other machine has written.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use pando_client::OpenMode;
use pando_types::project::{Limit, ProjectChange, Quota};
use pando_types::{InodeId, SegmentId};
use tokio::time::sleep;

use super::file::{SimFile, WRITE, read_file};
use super::job::Job;
use super::link::LinkState;
use crate::faults::repair_all;
use crate::projects;
use crate::world::TIMEOUT;

const UNSTAGED: OpenMode = OpenMode { staged: false, ..WRITE };
const REQUEST_BYTES: usize = 1 << 20;
/// More than a machine keeps copies of.
const LARGE_BYTES: usize = 10 << 20;

struct MappedFile<'a> {
    job: &'a Job,
    inode: InodeId,
    mapper: SimFile<'a>,
    size: usize,
}

async fn fill(file: &SimFile<'_>, size: usize, value: u8) {
    for offset in (0..size).step_by(REQUEST_BYTES) {
        file.write(offset as u64, &vec![value; REQUEST_BYTES.min(size - offset)]).await.unwrap();
    }
}

async fn segments_after_gc(job: &Job) -> BTreeSet<SegmentId> {
    job.observer.client().meta().collect(TIMEOUT).await.unwrap();
    job.world.store.list().map(|listed| listed.unwrap().0).collect().await
}

impl MappedFile<'_> {
    /// A file of ones, all of whose pages the first machine's kernel has.
    async fn create(job: &Job, size: usize) -> MappedFile<'_> {
        let inode = job.shared_file().await;
        let mapper = SimFile::open(&job.machines[0], inode, UNSTAGED).await.unwrap();
        let file = MappedFile { job, inode, mapper, size };
        file.overwrite_elsewhere(1).await;
        for offset in (0..size).step_by(REQUEST_BYTES) {
            file.mapper.read_pages(offset as u64, REQUEST_BYTES).await.unwrap();
        }
        file
    }

    async fn overwrite_elsewhere(&self, value: u8) {
        let other = SimFile::open(&self.job.machines[1], self.inode, UNSTAGED).await.unwrap();
        fill(&other, self.size, value).await;
        other.sync().await.unwrap();
        other.close().await.unwrap();
    }

    /// The other machine writes eights. The mapper then stores a nine in its last page of `base`.
    async fn check(self, base: u8) {
        self.overwrite_elsewhere(8).await;
        segments_after_gc(self.job).await;
        let mut page = vec![base; self.size.min(4096)];
        *page.last_mut().unwrap() = 9;
        self.mapper.write_pages((self.size - page.len()) as u64, &page).await.expect("the page's base is kept");
        self.mapper.sync().await.unwrap();
        self.mapper.close().await.unwrap();
        let mut content = read_file(&self.job.observer, self.inode).await.unwrap();
        assert_eq!(content.pop(), Some(9));
        assert!(content == vec![8; self.size - 1], "a stale page has overwritten bytes in a file of {}", self.size);
    }
}

/// The sizes are committed in the inode, through the log, and as segments.
pub async fn after_own_commits(job: &Job) {
    let link = &job.machines[0].link;
    for size in [100, 40 << 10, 5 << 20] {
        for loses_reply in [false, true] {
            let file = MappedFile::create(job, size).await;
            fill(&file.mapper, size, 2).await;
            if loses_reply {
                link.set(LinkState::LosesRepliesFor(file.inode));
            }
            let repair = async {
                sleep(Duration::from_secs(40)).await;
                link.set(LinkState::Up);
            };
            futures::join!(file.mapper.sync(), repair).0.unwrap();
            file.check(2).await;
        }
    }
}

/// The kernel writes a page back that it has read before a direct write was accepted.
pub async fn beside_direct_writes(job: &Job) {
    for size in [100, 40 << 10, 5 << 20] {
        for commits in [false, true] {
            let MappedFile { inode, mapper, .. } = MappedFile::create(job, size).await;
            job.machines[0].client().note_direct_writer(mapper.handle());
            let mut page = vec![1; size.min(4096)];
            let mut expected = vec![1; size];
            for round in 0..3 {
                page[50 + round] = 9;
                expected[50 + round] = 9;
                mapper.write_pages(0, &page).await.unwrap();
                mapper.write(round as u64, &[2]).await.unwrap();
                expected[round] = 2;
                if commits {
                    mapper.sync().await.unwrap();
                }
            }
            // The second write of the page follows no direct write.
            for _ in 0..2 {
                mapper.write_pages(0, &page).await.unwrap();
            }
            mapper.sync().await.unwrap();
            mapper.close().await.unwrap();
            let content = read_file(&job.observer, inode).await.unwrap();
            assert!(content == expected, "a stale page has undone a write in a file of {size}");
        }
    }
}

/// The same, with a crash between the direct write and the write of the page.
pub async fn beside_direct_writes_of_a_predecessor(job: &Job) {
    let machine = &job.machines[0];
    for size in [100, 40 << 10, 5 << 20] {
        for commits in [false, true] {
            let MappedFile { inode, mapper, .. } = MappedFile::create(job, size).await;
            let mut page = vec![1; size.min(4096)];
            let mut expected = vec![1; size];
            for round in 0..2 {
                machine.client().note_direct_writer(mapper.handle());
                mapper.write(round as u64, &[2]).await.unwrap();
                expected[round] = 2;
                if commits {
                    mapper.sync().await.unwrap();
                }
                // The second successor must inherit what the first one has.
                for _ in 0..=round {
                    machine.crash(Duration::ZERO).await;
                }
                page[50 + round] = 9;
                expected[50 + round] = 9;
                mapper.write_pages(0, &page).await.unwrap();
            }
            mapper.sync().await.unwrap();
            mapper.close().await.unwrap();
            let content = read_file(&job.observer, inode).await.unwrap();
            assert!(content == expected, "a stale page has undone a predecessor's write in a file of {size}");
        }
    }
}

/// Nothing recalls the mapper's lease before its segments die, as in a repack.
async fn just_after_a_commit(job: &Job) {
    let file = MappedFile::create(job, LARGE_BYTES).await;
    let others = segments_after_gc(job).await;
    fill(&file.mapper, LARGE_BYTES, 2).await;
    file.mapper.sync().await.unwrap();
    sleep(Duration::from_millis(200)).await;
    job.machines[0].link.set(LinkState::Down);
    let bases = &segments_after_gc(job).await - &others;
    let truncating = OpenMode { truncate: true, ..UNSTAGED };
    SimFile::open(&job.machines[1], file.inode, truncating).await.unwrap().close().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert!(!bases.is_disjoint(&segments_after_gc(job).await), "the committed bases are deleted");
    job.machines[0].link.set(LinkState::Up);
    sleep(Duration::from_secs(10)).await;
    file.mapper.note_pages_synced();
    file.check(2).await;
}

pub async fn beyond_the_copies(job: &Job) {
    for restarts_servers in [false, true] {
        let others = segments_after_gc(job).await;
        let file = MappedFile::create(job, LARGE_BYTES).await;
        let bases = &segments_after_gc(job).await - &others;
        if restarts_servers {
            job.world.nodes().into_iter().for_each(|node| job.world.crash(node));
            repair_all(&job.world).await;
            sleep(Duration::from_secs(10)).await;
        }
        file.overwrite_elsewhere(7).await;
        assert!(!bases.is_disjoint(&segments_after_gc(job).await), "the bases of mapped pages are deleted");
        file.check(1).await;
        sleep(Duration::from_secs(10)).await;
        assert!(bases.is_disjoint(&segments_after_gc(job).await), "a closed file keeps its pins");
    }
    just_after_a_commit(job).await;
    job.unmount().await;
    job.check_nothing_leaks().await;
}

/// Another descriptor's `fsync` has failed in an outage that is over.
pub async fn after_a_failure(job: &Job) {
    // A write under a quota passes further checks.
    let bytes = Limit { hard: Some(1 << 30), ..Limit::default() };
    for directory in &job.directories {
        projects::change(&job.world, *directory, ProjectChange::Quota(Quota { bytes, ..Quota::default() })).await;
    }
    sleep(Duration::from_secs(10)).await;
    let file = MappedFile::create(job, 40 << 10).await;
    let other = SimFile::open(&job.machines[0], file.inode, UNSTAGED).await.unwrap();
    fill(&other, file.size, 2).await;
    job.machines[0].link.set(LinkState::Down);
    let repair = async {
        sleep(Duration::from_secs(100)).await;
        job.machines[0].link.set(LinkState::Up);
    };
    futures::join!(other.sync(), repair).0.unwrap();
    sleep(Duration::from_secs(10)).await;
    file.check(2).await;
}
