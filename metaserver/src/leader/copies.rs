//! Copies of live inodes for a client's cache: the leader grants their leases, and then any replica
//! reads them.
//!
//! Not here: a follower's request to its leader (`service/any_replica.rs`).
//! Invariant: a copy is read from a state that has every change from before its lease.

use pando_engine::read;
use pando_types::holdings::SlotMask;
use pando_types::limits::{COPIES_PER_READ_MAX, READS_PER_CONFIRMATION_MAX};
use pando_types::request::{ConfirmedReads, Copies, ReadCopies, WantedCopy, WantedLeases};
use pando_types::{Errno, FeatureLevel, FsError, InodeId, SessionId};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Leader;

/// The reads for which a follower has yet to ask its leader. The connections limit their number.
#[derive(Default)]
pub(crate) struct UnconfirmedReads {
    pub waiting: Mutex<Vec<UnconfirmedRead>>,
    /// Held during a request, so that the reads that come meanwhile share the next one.
    pub asking: tokio::sync::Mutex<()>,
    /// [`ConfirmedReads::written`] of the last answer.
    pub written: Mutex<Vec<(InodeId, SessionId)>>,
}

pub(crate) struct UnconfirmedRead {
    pub wanted: WantedLeases,
    /// Gets the granted leases once this replica may answer. Dropped if it may not.
    pub granted: oneshot::Sender<Vec<InodeId>>,
}

impl Leader {
    /// Like [`Leader::confirm_reads`], with the files that a follower's answers must mark.
    pub async fn confirm_reads_of_follower(
        &self,
        reads: Vec<WantedLeases>,
        level: FeatureLevel,
    ) -> Result<ConfirmedReads, FsError> {
        if level >= FeatureLevel::WRITE_LEASES {
            for read in reads.iter().filter(|read| !read.leases.is_empty()) {
                self.wait_for_claims(read.session, SlotMask::ALL).await?;
            }
        }
        let mut confirmed = self.confirm_reads(reads).await?;
        if confirmed.leases.iter().any(|leases| !leases.is_empty()) {
            match self.written_files() {
                Some(written) => confirmed.written = written,
                None => confirmed.leases.iter_mut().for_each(Vec::clear),
            }
        }
        Ok(confirmed)
    }

    /// Grants the leases of reads, in their order. Fails unless this replica leads.
    pub async fn confirm_reads(&self, reads: Vec<WantedLeases>) -> Result<ConfirmedReads, FsError> {
        if reads.len() > READS_PER_CONFIRMATION_MAX || reads.iter().any(|read| read.leases.len() > COPIES_PER_READ_MAX)
        {
            return Err(FsError::user(Errno::E2BIG));
        }
        // A new leader must know the intent locks before it grants anything.
        self.replica.fence().await?;
        let summary = self.replica.summary();
        let mut granted = Vec::new();
        for WantedLeases { session, mut leases } in reads {
            leases.retain(|lease| summary.slots.has(lease.slot()) && self.grant_lease(session, *lease));
            granted.push(leases);
        }
        Ok(ConfirmedReads { applied: self.replica.group.applied_index(), leases: granted, written: Vec::new() })
    }

    /// Reads the copies that need no lease, or have one of the sorted `leases`.
    pub fn read_copies(&self, first: InodeId, query: &ReadCopies, leases: Vec<InodeId>) -> Result<Copies, FsError> {
        debug_assert!(leases.is_sorted());
        let is_leased = |wanted: WantedCopy| wanted.lease().is_none_or(|lease| leases.binary_search(&lease).is_ok());
        let copies = self.replica.read_confirmed(first.slot(), |view, slots, locks| {
            read::copies(view, slots, Some(locks), first, &query.wanted, is_leased)
        })?;
        Ok(Copies { leases, copies })
    }
}
