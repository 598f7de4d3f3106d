//! Remembers the projects of the inodes that requests named lately, to save a read per request.
//!
//! Only queues are chosen by it, never access or quotas. Invariant: an answer is at most
//! [`AGE_MAX`] old, and from the present table.

use std::sync::OnceLock;
use std::time::Duration;

use pando_types::InodeId;
use pando_types::project::ProjectId;
use parking_lot::Mutex;
use tokio::time::Instant;

const SLOT_BITS: u32 = 8;
const AGE_MAX: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
struct CachedProject {
    inode: InodeId,
    table_version: u64,
    project: ProjectId,
    until: Instant,
}

/// It takes no memory until it is used.
#[derive(Default)]
pub(crate) struct ProjectCache(OnceLock<Vec<Mutex<Option<CachedProject>>>>);

impl ProjectCache {
    /// The project of an inode. `read` returns `None` if the inode is absent, which is not cached.
    pub fn find(
        &self,
        inode: InodeId,
        table_version: u64,
        now: Instant,
        read: impl FnOnce() -> Option<ProjectId>,
    ) -> Option<ProjectId> {
        let slots = self.0.get_or_init(|| (0..1 << SLOT_BITS).map(|_| Mutex::default()).collect());
        let slot = &slots[(inode.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - SLOT_BITS)) as usize];
        let cached = *slot.lock();
        if let Some(cached) = cached.filter(|c| c.inode == inode && c.table_version == table_version && now < c.until) {
            return Some(cached.project);
        }
        let project = read()?;
        *slot.lock() = Some(CachedProject { inode, table_version, project, until: now + AGE_MAX });
        Some(project)
    }
}
