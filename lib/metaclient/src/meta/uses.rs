//! Reports and reads which jobs have used which directories.

use pando_types::limits::{NOTES_PER_COMMAND_MAX, USES_PER_PAGE_MAX};
use pando_types::request::{ReadSharedBytes, ReadUses};
use pando_types::uses::{DirectoryUse, NamedJob, UseKey, UseRecord};
use pando_types::{Command, Errno, FsError, InodeId};

use super::Meta;

#[doc(hidden)]
impl Meta {
    /// See [`Command::RecordUses`]. The directories are in one slot.
    pub async fn record_uses(&self, job: Option<&NamedJob>, used: &[(InodeId, DirectoryUse)]) -> Result<(), FsError> {
        let Some((first, _)) = used.first() else { return Ok(()) };
        let (directories, uses) = used.iter().copied().unzip();
        let job = job.cloned().map(Box::new);
        self.calls.change(first.slot(), Command::RecordUses { job, directories, uses }).await
    }

    /// See [`Command::IndexUses`].
    pub async fn index_uses(&self, job: &NamedJob, used: &[(InodeId, DirectoryUse)]) -> Result<(), FsError> {
        self.calls.change(job.root.slot(), Command::IndexUses { job: Box::new(job.clone()), uses: used.to_vec() }).await
    }

    /// The records of one list of each directory that exists. They are sorted, and in one slot.
    pub async fn uses(&self, mut directories: &[InodeId], list: u64) -> Result<Vec<(UseKey, UseRecord)>, FsError> {
        debug_assert!(directories.is_sorted() && directories.len() <= NOTES_PER_COMMAND_MAX);
        let mut rows: Vec<(UseKey, UseRecord)> = Vec::new();
        let mut from = 0;
        while let Some((first, others)) = directories.split_first() {
            let page = match self.query(*first, ReadUses { others: others.to_vec(), list, from }).await {
                Err(error) if error.errno == Errno::ENOENT => {
                    directories = others;
                    from = 0;
                    continue;
                }
                page => page?,
            };
            let is_full = page.len() >= USES_PER_PAGE_MAX;
            rows.extend(page);
            // The next page begins with the last record of a full one.
            let Some((last, _)) = rows.pop_if(|_| is_full) else { break };
            directories = &directories[directories.partition_point(|directory| *directory < last.directory)..];
            from = last.entry;
        }
        Ok(rows)
    }

    /// The bytes of a file that clones share.
    pub async fn shared_bytes(&self, file: InodeId) -> Result<u64, FsError> {
        Ok(self.query(file, ReadSharedBytes).await?.0)
    }
}
