//! Removes and renames in delegated directories without waiting for the log, if the client is told
//! to.
//!
//! Invariants: a directory, a file with bytes, or a name that exists is never renamed to or from
//! here. Until a change is delivered, its inode stays in the index of delegations, so that any
//! request about it delivers first.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use pando_metaclient::Renamed;
use pando_types::attr::FIRST_VERSION;
use pando_types::command::{Rename, RenameMode};
use pando_types::{FeatureLevel, FileKind, FileName, InodeId};

use super::Namespace;
use super::adoption::REMOVAL_SCORE;
use super::delegation::{DelegatedLookup, HeldDelegation, LocalOutcome};
use super::name_hints::NameHint;

impl Namespace {
    pub(crate) fn enable_async_names(&self) {
        self.shared.async_names.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_async_names(&self) -> bool {
        self.shared.async_names.load(Ordering::Relaxed) && self.meta.level() >= FeatureLevel::ADOPTION
    }

    /// Only the shard knows that a directory with a snapshot cannot be removed.
    pub(crate) fn note_snapshot(&self, directory: InodeId) {
        if self.has_async_names() {
            self.evict(directory);
        }
    }

    /// Counts a removal or a rename toward the delegation of its directory.
    pub(super) async fn count_removal(&self, parent: InodeId) {
        self.count_change(parent, REMOVAL_SCORE).await;
    }

    /// The delegation that has a name, and its inode, if changes of it can be local.
    fn local_entry(&self, parent: InodeId, name: &FileName) -> Option<(Arc<HeldDelegation>, InodeId, FileKind)> {
        let delegation = self.has_async_names().then(|| self.delegations().of(parent))??;
        if self.delegations().taken.kept_for(parent, name).is_some() {
            return None;
        }
        let (inode, kind) = match delegation.lookup(parent, name)? {
            DelegatedLookup::Absent => return None,
            DelegatedLookup::NameOnly(inode, kind) => (inode, kind),
            DelegatedLookup::Cached(attr) => (attr.inode, attr.kind),
        };
        let is_own = self.delegations().of(inode).is_none_or(|other| Arc::ptr_eq(&other, &delegation));
        (is_own && inode.slot() == delegation.root.slot()).then_some((delegation, inode, kind))
    }

    /// Runs a local change of an inode. Returns whether it was made.
    async fn change_locally(
        &self,
        delegation: &Arc<HeldDelegation>,
        inode: InodeId,
        change: impl Fn() -> LocalOutcome<()>,
    ) -> bool {
        self.meta.record_local_change(inode);
        loop {
            match self.delegations().while_indexed(inode, delegation, &change) {
                LocalOutcome::Done(()) => {
                    delegation.deliver_soon();
                    return true;
                }
                LocalOutcome::Full => delegation.deliver().await,
                LocalOutcome::NeedsIds | LocalOutcome::Remote => return false,
            }
        }
    }

    /// Removes a name of the inode `closed`, which this client does not have open.
    pub(super) async fn unlink_locally(&self, parent: InodeId, name: &FileName, closed: NameHint) -> bool {
        let Some((delegation, inode, kind)) = self.local_entry(parent, name) else { return false };
        if inode != closed.inode || kind == FileKind::Directory {
            return false;
        }
        let version = delegation.attr(inode).map_or(closed.version, |attr| attr.version);
        let guard = (self.meta.level() >= FeatureLevel::GUARDED_REMOVALS).then_some(version);
        self.change_locally(&delegation, inode, || delegation.remove(parent, name, inode, guard)).await
    }

    pub(super) async fn rmdir_locally(&self, parent: InodeId, name: &FileName) -> bool {
        let Some((delegation, inode, FileKind::Directory)) = self.local_entry(parent, name) else { return false };
        self.change_locally(&delegation, inode, || delegation.remove(parent, name, inode, None)).await
    }

    pub(super) async fn rename_locally(&self, rename: &Rename) -> Option<Renamed> {
        let (delegation, inode, kind) = self.local_entry(rename.parent, &rename.name)?;
        let is_free = delegation.lookup(rename.new_parent, &rename.new_name) == Some(DelegatedLookup::Absent);
        if !is_free || kind == FileKind::Directory || rename.mode == RenameMode::Exchange {
            return None;
        }
        // Checkpoints are published by a rename, so one of a file with bytes must be durable. An
        // empty file with a later version may be damaged, which only its shard knows.
        if kind == FileKind::File && self.getattr(inode).await.ok()?.version != FIRST_VERSION {
            return None;
        }
        let is_done = self.change_locally(&delegation, inode, || delegation.rename(rename, inode)).await;
        is_done.then_some(Renamed { inode, replaced: None, held: false })
    }
}
