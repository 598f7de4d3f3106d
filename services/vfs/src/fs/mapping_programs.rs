//! The programs that may have stored into the pages of a mapping. The kernel names none of them
//! when it writes the pages back.
//!
//! Invariants:
//! - A program that is unknown or has ended counts as the holder of every lock.
//! - The stores under a lost lock are written back, and so refused, before that lock is released.

use std::sync::{Arc, OnceLock};

use pando_client::{Client, LockHolder};
use pando_types::InodeId;
use pando_types::file_lock::Lock;

use super::{KernelRequest, Vfs};
use crate::calling_program::CallingProgram;

/// Those that have opened the file, and their relatives.
struct MappingPrograms(Vec<CallingProgram>);

impl LockHolder for MappingPrograms {
    fn may_hold(&self, file: InodeId, lock: &Lock) -> bool {
        self.0.iter().any(|opener| opener.may_hold(file, lock) || opener.may_be_ancestor_of_holder(file, lock))
    }

    /// The stores may be from before the close.
    fn has_closed(&self, _: InodeId, _: &Lock) -> bool {
        false
    }
}

/// Finds the programs only when a lock is in doubt.
struct LazyMappingPrograms {
    fs: Arc<Vfs>,
    mapped: InodeId,
    programs: OnceLock<MappingPrograms>,
}

impl LazyMappingPrograms {
    fn programs(&self) -> &MappingPrograms {
        self.programs.get_or_init(|| self.fs.mapping_programs(self.mapped))
    }
}

impl LockHolder for LazyMappingPrograms {
    fn may_hold(&self, file: InodeId, lock: &Lock) -> bool {
        self.programs().may_hold(file, lock)
    }

    fn has_closed(&self, file: InodeId, lock: &Lock) -> bool {
        self.programs().has_closed(file, lock)
    }
}

impl Vfs {
    fn mapping_programs(&self, mapped: InodeId) -> MappingPrograms {
        let openers = self.openers.of_mappings(mapped).into_iter();
        MappingPrograms(openers.map(|thread| self.calling_program(Some(thread))).collect())
    }

    /// Call it before an unlock. If the lock is lost, a later write-back would no longer fail.
    pub(super) async fn write_back_under_doubtful_lock(&self, locked: InodeId) {
        let locks = self.client.locks();
        if !locks.has_any_doubtful() {
            return;
        }
        let mut mapped = self.client.mapped_pages();
        mapped.retain(|pages| locks.files_locked_by(&self.mapping_programs(pages.inode())).contains(&locked));
        Box::pin(self.kernel_cache.drop_unwanted(mapped)).await;
    }
}

impl KernelRequest {
    /// The client for the write-back of pages. It refuses those of a program that has lost a lock.
    pub(super) fn client_for_pages(&self, mapped: InodeId) -> Client {
        if !self.client.locks().has_any_exclusive() {
            return self.client.clone();
        }
        let programs = LazyMappingPrograms { fs: self.fs.clone(), mapped, programs: OnceLock::new() };
        self.client.as_lock_holder(Arc::new(programs))
    }
}
