//! Three ranks fill every third row of one file by `pwrite`.
//!
//! Oracle: no rank changes the bytes of another, so no outage may fail a call or lose a row.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::try_join_all;
use pando_client::OpenMode;
use pando_types::{FsError, InodeId};
use tokio::time::sleep;

use super::file::{SimFile, WRITE, read_file};
use super::job::Job;
use super::link::LinkState;
use crate::faults::repair_all;

const UNSTAGED: OpenMode = OpenMode { staged: false, ..WRITE };
pub const RANKS: usize = 3;
pub const ROW_BYTES: usize = 24;
/// Longer than a session, and than two calls wait.
pub const OUTAGE: Duration = Duration::from_secs(100);

pub struct Table<'a> {
    job: &'a Job,
    inode: InodeId,
    pub rows: usize,
    pub files: Vec<SimFile<'a>>,
}

pub fn value(row: usize, pass: u64) -> u8 {
    ((row as u64 + pass) % 255 + 1) as u8
}

impl Table<'_> {
    pub async fn open(job: &Job, rows: usize) -> Table<'_> {
        let inode = job.shared_file().await;
        let mut files = Vec::new();
        for machine in &job.machines {
            let file = SimFile::open(machine, inode, UNSTAGED).await.unwrap();
            file.truncate((rows * ROW_BYTES) as u64).await.unwrap();
            file.sync().await.unwrap();
            files.push(file);
        }
        Table { job, inode, rows, files }
    }

    /// Fills all rows, and then lets one rank overwrite a row that another has just synced.
    pub async fn fill(&self, pause_ms_max: u64) -> Result<(), FsError> {
        let pass = self.job.unique();
        let fill = |rank: usize| async move {
            for row in (rank..self.rows).step_by(RANKS) {
                self.write_row(rank, row, pass).await?;
                if self.job.world.random.one_in(20) {
                    sleep(Duration::from_millis(self.job.world.random.between(1, pause_ms_max))).await;
                }
            }
            Ok::<(), FsError>(())
        };
        try_join_all((0..RANKS).map(fill)).await.expect("every rank writes its rows");
        try_join_all(self.files.iter().map(SimFile::sync)).await.expect("every rank keeps its rows");
        self.overwrite_row_of_another(pass).await.expect("a later write overwrites a synced one");
        self.check(pass).await
    }

    async fn overwrite_row_of_another(&self, pass: u64) -> Result<(), FsError> {
        self.write_row(0, 0, pass).await?;
        self.write_row(1, 1, pass + 1).await?;
        self.files[1].sync().await?;
        self.write_row(0, 1, pass).await?;
        self.job.pause().await;
        self.files[0].sync().await
    }

    async fn write_row(&self, rank: usize, row: usize, pass: u64) -> Result<(), FsError> {
        self.files[rank].write((row * ROW_BYTES) as u64, &[value(row, pass); ROW_BYTES]).await
    }

    pub async fn check(&self, pass: u64) -> Result<(), FsError> {
        let expected = (0..self.rows).flat_map(|row| [value(row, pass); ROW_BYTES]);
        assert!(read_file(&self.job.observer, self.inode).await?.into_iter().eq(expected), "a row is wrong");
        Ok(())
    }

    pub async fn close(self) {
        try_join_all(self.files.into_iter().map(SimFile::close)).await.unwrap();
    }
}

pub async fn count_requests(job: &Job) {
    let table = Table::open(job, 12_000).await;
    let requests = || job.machines.iter().map(|machine| machine.link.requests.load(Ordering::Relaxed)).sum::<u64>();
    let before = requests();
    table.fill(1).await.unwrap();
    let each = (requests() - before) as f64 / table.rows as f64;
    eprintln!("{each:.3} requests for each row");
    assert!(each < 0.1, "{each} requests for each row");
}

/// A rank is cut off and loses its lease. It then overwrites a row that another has synced since.
pub async fn overwrite_while_cut_off(job: &Job) {
    let table = Table::open(job, RANKS).await;
    let silent = &job.machines[0];
    for state in [LinkState::Down, LinkState::LosesAnswers] {
        let pass = job.unique();
        table.write_row(0, 0, pass + 2).await.unwrap();
        table.files[0].sync().await.unwrap();
        silent.link.set(state);
        table.write_row(1, 0, pass + 1).await.unwrap();
        table.files[1].sync().await.unwrap();
        let repair = async {
            sleep(OUTAGE).await;
            silent.link.set(LinkState::Up);
        };
        let overwrite = async {
            try_join_all((0..RANKS).map(|row| table.write_row(0, row, pass))).await?;
            table.files[0].sync().await
        };
        futures::join!(overwrite, repair).0.expect("the later write stays");
        table.check(pass).await.unwrap();
    }
}

/// A rank is cut off with unsaved rows before any other has opened the file.
pub async fn write_beside_a_silent_rank(job: &Job) {
    let [silent, other, _] = &job.machines[..] else { unreachable!("a job has three machines") };
    for (delay, changes_leader) in [(Duration::from_secs(1), false), (OUTAGE, false), (OUTAGE, true)] {
        let inode = job.shared_file().await;
        let file = SimFile::open(silent, inode, UNSTAGED).await.unwrap();
        file.write(0, &[1; 20_000]).await.unwrap();
        silent.link.set(LinkState::Down);
        if changes_leader {
            job.world.nodes().into_iter().for_each(|node| job.world.crash(node));
            repair_all(&job.world).await;
        }
        sleep(delay).await;
        for row in 1..=3 {
            let file = SimFile::open(other, inode, UNSTAGED).await.unwrap();
            file.write(u64::from(row) * 20_000, &[row + 1; 20_000]).await.unwrap();
            file.close().await.unwrap();
            sleep(Duration::from_secs(10)).await;
        }
        silent.link.set(LinkState::Up);
        file.sync().await.expect("nobody has changed the silent rank's row");
        file.close().await.unwrap();
        let expected = (1..=4).flat_map(|row| [row; 20_000]);
        assert!(read_file(&job.observer, inode).await.unwrap().into_iter().eq(expected), "a row is wrong");
    }
}

/// The leader that has seen the silent rank's session end is gone, or has waited long ago.
pub async fn write_beside_a_forgotten_rank(job: &Job) {
    let [silent, other, _] = &job.machines[..] else { unreachable!("a job has three machines") };
    let long = Duration::from_secs(700);
    for (before, after) in [(OUTAGE, Duration::ZERO), (Duration::ZERO, long)] {
        let mut files = Vec::new();
        for (row_bytes, has_header) in [(10, false), (10, true), (20_000, false), (20_000, true)] {
            let file = SimFile::open(silent, job.shared_file().await, UNSTAGED).await.unwrap();
            if has_header {
                file.write(0, &vec![9; row_bytes]).await.unwrap();
                file.sync().await.unwrap();
            }
            file.write(0, &vec![1; row_bytes]).await.unwrap();
            files.push((file, row_bytes));
        }
        silent.link.set(LinkState::Down);
        sleep(before).await;
        for (row, append) in [(1, false), (2, true), (3, true)] {
            job.world.nodes().into_iter().for_each(|node| job.world.crash(node));
            repair_all(&job.world).await;
            sleep(if row == 1 { after } else { Duration::ZERO }).await;
            for (file, row_bytes) in &files {
                let file = SimFile::open(other, file.inode, OpenMode { append, ..UNSTAGED }).await.unwrap();
                file.write((usize::from(row) * row_bytes) as u64, &vec![row + 1; *row_bytes]).await.unwrap();
                file.close().await.unwrap();
            }
        }
        silent.link.set(LinkState::Up);
        for (file, row_bytes) in files {
            file.sync().await.expect("nobody has changed the silent rank's row");
            let expected = (1..=4).flat_map(|row| vec![row; row_bytes]);
            assert!(read_file(&job.observer, file.inode).await.unwrap().into_iter().eq(expected), "a row is wrong");
            file.close().await.unwrap();
        }
    }
}
