//! Records and finds damaged files. All calls need [`pando_types::FeatureLevel::DAMAGE`].

use pando_types::command::DamageChange;
use pando_types::request::{FoundFile, ListDamaged};
use pando_types::{Attr, Command, FsError, InodeId, SegmentId};

use super::Meta;
use crate::snapshot_inodes::is_snapshot_inode;

#[doc(hidden)]
impl Meta {
    /// Takes [`DamageChange::Dropped`] and [`DamageChange::Unsaved`].
    pub async fn record_damage(&self, inode: InodeId, change: DamageChange) -> Result<Attr, FsError> {
        self.calls.change(inode.slot(), Command::Damage { inode, change }).await
    }

    /// See [`DamageChange::Accept`].
    pub async fn accept_damage(&self, inode: InodeId) -> Result<(), FsError> {
        self.calls.change(inode.slot(), Command::Damage { inode, change: DamageChange::Accept }).await
    }

    /// See [`Command::LoseSegments`]. All are of one slot.
    pub async fn lose_segments(&self, segments: Vec<SegmentId>) -> Result<(), FsError> {
        let Some(slot) = segments.first().map(|id| id.slot()) else { return Ok(()) };
        self.calls.change(slot, Command::LoseSegments { home: InodeId::new(slot, 0), segments }).await
    }

    /// Visits the damaged files at or below an inode. A snapshot has none.
    pub async fn visit_damaged(&self, top: InodeId, mut visit: impl FnMut(FoundFile)) -> Result<(), FsError> {
        let mut next = (!is_snapshot_inode(top)).then_some(InodeId(0));
        while let Some(from) = next {
            let request = ListDamaged { top, from };
            let page = self.calls.ask(request.slot(), request).await?;
            page.files.into_iter().for_each(&mut visit);
            next = page.next;
        }
        Ok(())
    }
}
