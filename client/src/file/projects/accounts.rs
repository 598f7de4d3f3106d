//! This client's part in each project: its meters, and the room that the quotas leave.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use pando_types::{InodeId, ProjectId};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::meter::{Meter, VALID_TIME, VALID_TIME_UNANSWERED};
use crate::cache::recent::Recent;

/// For this many directories, the client remembers the project.
const DIRECTORIES_MAX: usize = 8 << 10;

/// The accounts of the projects in use.
pub(crate) struct ProjectAccounts {
    pub(super) directories: Recent<InodeId, DirectoryProject>,
    /// Raised to make all of `directories` stale.
    pub(super) epoch: AtomicU64,
    pub(super) accounts: Mutex<HashMap<ProjectId, Arc<ProjectAccount>>>,
}

#[derive(Clone, Copy)]
pub(super) struct DirectoryProject {
    pub(super) project: ProjectId,
    pub(super) valid_until: Instant,
    pub(super) epoch: u64,
}

/// This client's part in one project.
pub(crate) struct ProjectAccount {
    pub(super) reads: Meter,
    pub(crate) writes: Meter,
    pub(super) room: Mutex<Option<KnownRoom>>,
    /// One permit for each KiB that reads may hold.
    pub(super) read_memory: Arc<Semaphore>,
    pub(super) read_memory_kb: u32,
}

#[derive(Clone, Copy)]
pub(super) struct KnownRoom {
    /// The bytes that the quotas leave, less this client's later writes. `None` without a quota.
    pub(super) bytes: Option<u64>,
    pub(super) valid_until: Instant,
}

impl Default for ProjectAccounts {
    fn default() -> ProjectAccounts {
        let directories = Recent::new(DIRECTORIES_MAX);
        let epoch = AtomicU64::new(0);
        ProjectAccounts { directories, epoch, accounts: Mutex::default() }
    }
}

impl ProjectAccount {
    /// Takes room for a write, if recent figures show that it fits.
    pub(crate) fn try_take_room(&self, bytes: u64) -> bool {
        match self.room.lock().as_mut().filter(|room| Instant::now() < room.valid_until) {
            Some(KnownRoom { bytes: None, .. }) => true,
            Some(KnownRoom { bytes: Some(left), .. }) => left.checked_sub(bytes).map(|rest| *left = rest).is_some(),
            None => false,
        }
    }

    /// Records the room that is left.
    pub(crate) fn set_room(&self, bytes: Option<u64>) {
        *self.room.lock() = Some(KnownRoom { bytes, valid_until: Instant::now() + VALID_TIME });
    }

    /// Lets writes pass for a while, because no server has answered. Commits are still checked.
    pub(crate) fn assume_room(&self) {
        let valid_until = Instant::now() + VALID_TIME_UNANSWERED;
        *self.room.lock() = Some(KnownRoom { bytes: Some(u64::MAX), valid_until });
    }

    pub(crate) fn may_have_quota(&self) -> bool {
        self.room.lock().is_none_or(|room| room.bytes.is_some())
    }
}
