//! A shard leader's memory of its clients: sessions, leases, delegations, locks and open files.
//!
//! Every replica has a [`Leader`]. While the replica follows, it only reads copies and snapshots.
//! Not here: other shards and nodes. Invariant: none of this memory is replicated; a new leader
//! rebuilds it from the state and from its clients' requests.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use pando_engine::{Kv, read::project};
use pando_tasks::{WorkerGroup, WorkerKind};
use pando_types::InodeId;
use pando_types::caller::TenantId;

use crate::backup_upload::ShardUpload;
use crate::replica::Replica;
use clients::Clients;
use delegations::DelegationWaits;
use file_locks::LockWaits;
use fragmented::FragmentedDirectories;
use hot_directories::HotDirectories;
use intake::LogIntake;
use leases::Leases;
use load::Load;
use open_files::OpenFiles;
use stalled::StalledWork;

mod change;
mod clients;
pub(crate) mod copies;
mod delegations;
mod file_locks;
mod fragmented;
pub(crate) mod held_segments;
mod hot_directories;
pub(crate) mod intake;
mod kept_files;
pub(crate) mod leases;
mod load;
mod lock_queue;
mod open_files;
mod pins;
mod read;
mod recall_queue;
mod recalls;
pub(crate) mod sessions;
mod silence;
pub(crate) mod silent_clients;
mod snapshot_reads;
pub(crate) mod stalled;
pub(crate) mod sweep;
pub(crate) mod writers;

pub(crate) use change::final_reply;
pub(crate) use recall_queue::OpenSummary;
pub(crate) use recalls::Poll;

/// A replica, and the memory that it needs to serve clients.
pub(crate) struct Leader {
    pub replica: Arc<Replica>,
    pub clients: Clients,
    pub open_files: OpenFiles,
    pub hot_directories: HotDirectories,
    pub fragmented: FragmentedDirectories,
    pub intake: LogIntake,
    pub load: Load,
    /// The shard may have detached directories.
    pub has_detached: AtomicBool,
    pub stalled: StalledWork,
    pub held: held_segments::HeldSegments,
    pins: parking_lot::Mutex<pins::PinTable>,
    pub backup: parking_lot::Mutex<Option<ShardUpload>>,
    pub unconfirmed: copies::UnconfirmedReads,
    leases: Leases,
    silence_notes: silence::SilenceNotes,
    delegation_waits: DelegationWaits,
    lock_waits: LockWaits,
    writers: writers::Writers,
}

impl Leader {
    pub fn new(replica: Replica) -> Leader {
        Leader {
            replica: Arc::new(replica),
            clients: Clients::default(),
            open_files: OpenFiles::default(),
            hot_directories: HotDirectories::default(),
            fragmented: FragmentedDirectories::default(),
            intake: LogIntake::default(),
            load: Load::default(),
            has_detached: AtomicBool::new(true),
            stalled: StalledWork::default(),
            held: held_segments::HeldSegments::default(),
            pins: parking_lot::Mutex::default(),
            backup: parking_lot::Mutex::default(),
            unconfirmed: copies::UnconfirmedReads::default(),
            leases: Leases::default(),
            silence_notes: silence::SilenceNotes::default(),
            delegation_waits: DelegationWaits::default(),
            lock_waits: LockWaits::default(),
            writers: writers::Writers::default(),
        }
    }

    /// Whether the replica believes that it leads. Only a read fence or a log entry confirms it.
    pub fn is_active(&self) -> bool {
        self.replica.group.is_leader()
    }

    /// The tenant of an inode of this shard. A missing inode has none.
    fn tenant_of(&self, inode: InodeId) -> TenantId {
        let project = project(&self.replica.kv.view(), inode).unwrap_or_default();
        self.replica.summary().projects.tenant_id_of(project)
    }

    /// Spawns the tasks that expire sessions and unblock leases.
    pub fn spawn_tasks(self: &Arc<Self>, session_ttl: Duration, workers: &WorkerGroup) {
        workers.start(WorkerKind::SessionExpiry, |worker| sessions::expire(worker, self.clone(), session_ttl));
        workers.start(WorkerKind::LeaseRelease, |worker| leases::in_doubt::run(worker, self.clone()));
    }
}
