//! Programs write a temporary file, ignore the result of `close`, and rename it over a model.
//!
//! Oracle: the model is always whole.

use pando_client::OpenMode;
use pando_types::command::NewNode;
use pando_types::{Errno, FsError, InodeId};

use super::file::{SimFile, WRITE, read_file};
use super::job::{Job, create, name};
use super::machine::{DirectoryEntry, Machine};

const MODEL: &str = "model";
const TEMPORARY: &str = "model.tmp";

pub struct PublishedModel {
    directory: InodeId,
}

/// A model consists of this twice. Its first bytes give its length.
fn half(bytes: u64) -> Vec<u8> {
    bytes.to_le_bytes().repeat(bytes as usize / 8)
}

impl PublishedModel {
    pub fn new(job: &Job) -> PublishedModel {
        PublishedModel { directory: *job.world.random.pick(&job.directories) }
    }

    pub async fn publish(&self, job: &Job, machine: &Machine) -> Result<(), FsError> {
        let random = &job.world.random;
        let reboots = machine.reboots.get();
        let from = job.new_directory(machine, self.directory).await?;
        let mode = OpenMode { append: random.one_in(4), ..WRITE };
        let file = SimFile::open(machine, create(machine, from, TEMPORARY, NewNode::File).await?, mode).await?;
        let half = half(*random.pick(&[8, 8, 4000, 4000, 20_000, 20_000, 600_000]));
        let mut written = Ok(());
        for offset in [0, half.len() as u64] {
            written = written.and(file.write(offset, &half).await);
            job.pause().await;
        }
        file.close().await.ok();
        written?;
        machine.check_no_reboot(reboots)?;

        let publisher = if job.scenario.publishes_elsewhere { &job.observer } else { machine };
        let temporary = DirectoryEntry { parent: from, name: TEMPORARY };
        publisher.rename(temporary, DirectoryEntry { parent: self.directory, name: MODEL }).await?;
        self.check(job).await
    }

    pub async fn check(&self, job: &Job) -> Result<(), FsError> {
        let directory = self.directory;
        let found = job.observer.call(move |client| async move { client.lookup(directory, &name(MODEL)).await });
        let inode = match found.await {
            Err(error) if error.errno == Errno::ENOENT => return Ok(()),
            found => found?.inode,
        };
        let content = read_file(&job.observer, inode).await?;
        let is_whole = content.len() >= 16 && content == half(content.len() as u64 / 2).repeat(2);
        assert!(is_whole, "a damaged file is published: {inode:?} with {} bytes", content.len());
        Ok(())
    }
}
