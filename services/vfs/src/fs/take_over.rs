//! Restores what the kernel has from an earlier process of the mount: inodes, handles and locks.
//!
//! Not here: the requests that this process left unanswered (`repeats.rs`).
//! Invariant: a handle is saved before the kernel receives it.

use std::sync::Arc;

use pando_client::mount_state::{Saved, StateKind, StateRecord};
use pando_client::{InheritedHandle, OpenMode, Opened};
use pando_types::FsError;
use serde::{Deserialize, Serialize};

use super::repeats::first_number;
use super::{KernelRequest, Vfs};
use crate::inodes::saved::InheritedInodes;
use crate::limits::{INHERITED_PAGES_DELAY, REPEAT_TIME_MAX, RESTORE_DELAY};
use crate::open_reply::{Caching, OpenReply};
use crate::pando_attributes::MountRestarts;

#[derive(Clone, Copy, Serialize, Deserialize)]
struct SavedHandle {
    handle: InheritedHandle,
    /// The flags of open(2).
    flags: i32,
    caching: Caching,
    size_at_open: u64,
    request: u64,
}

impl Saved for SavedHandle {
    const KIND: StateKind = StateKind::FileHandle;
}

impl KernelRequest {
    pub(super) fn save_handle(&self, opened: &Opened, mode: OpenMode, flags: i32, caching: Caching) {
        let state = self.client.mount_state();
        if state.is_enabled() {
            let handle = InheritedHandle {
                id: opened.handle,
                inode: opened.attr.inode,
                mode,
                directory: None,
                is_broken: false,
            };
            let saved =
                SavedHandle { handle, flags, caching, size_at_open: opened.attr.size, request: first_number(self.id) };
            self.fs.handle_records.insert(opened.handle.0, state.add(|| saved));
        }
    }
}

impl Vfs {
    /// The first step of a take-over, after [`Vfs::set_notifier`]. It sends no request.
    pub fn inherit_kernel_caches(&self, inodes: InheritedInodes) -> Result<(), FsError> {
        // Inherited facts date from the first moment, which no lease may cover.
        self.client.next_moment();
        inodes.ids().for_each(|inode| self.client.hold(inode, true));
        self.inodes.inherit(inodes);
        self.kernel_cache.drop_inherited_names()
    }

    /// Continues the mount of a predecessor, instead of [`Vfs::start_caching`]. Call it when the
    /// kernel has dropped the cached attributes of the inherited inodes.
    pub async fn take_over(self: &Arc<Self>, restarts: MountRestarts) -> Result<(), FsError> {
        let state = self.client.mount_state();
        self.restarts.get_or_init(|| restarts);
        self.directories.inherit()?;
        self.databases.inherit(state)?;

        let locking = self.ledger.inherit()?;
        let mut handles = state.inherit::<SavedHandle>()?;
        for (saved, _) in &mut handles {
            saved.handle.directory = self.inodes.parent(saved.handle.inode);
        }
        let inherited = Vec::from_iter(handles.iter().map(|(saved, _)| saved.handle));
        self.openers.inherit(&inherited)?;
        self.start_caching().await?;
        let changes = self.client.take_over(inherited).await?;
        self.repeats.inherit(state, changes)?;
        for (saved, record) in handles {
            let InheritedHandle { id, inode, .. } = saved.handle;
            if !self.client.continues_session() && locking.contains(&id.0) && self.client.locks().has_lost(inode) {
                self.client.break_handle(id);
            }
            self.restore_handle(saved, record);
        }
        self.pages.inherit_sizes()?;

        self.start_watching_databases();
        let fs = self.clone();
        self.client.workers().spawn("inherited-pages", async move {
            tokio::time::sleep(INHERITED_PAGES_DELAY).await;
            fs.drop_mapped_pages().await
        });
        let waits = self.client.waits().clone();
        let fs = Arc::downgrade(self);
        self.client.workers().spawn("repeat-counts", async move {
            if tokio::time::timeout(REPEAT_TIME_MAX, waits.next_failure()).await.is_ok()
                && let Some(fs) = fs.upgrade()
            {
                fs.repeats.forget_first_repeats();
            }
        });
        let fs = Arc::downgrade(self);
        pando_tasks::spawn_critical("inode-restore", async move {
            tokio::time::sleep(RESTORE_DELAY).await;
            if let Some(fs) = fs.upgrade() {
                tokio::task::spawn_blocking(move || fs.inodes.restore_all());
            }
            tokio::time::sleep(REPEAT_TIME_MAX).await;
            if let Some(fs) = fs.upgrade() {
                fs.repeats.forget_inherited();
            }
        });
        Ok(())
    }

    /// Has the kernel write and drop the pages that programs can change. A successor may lack the
    /// earlier content of some, which it needs to merge them with the changes of other mounts.
    pub async fn drop_mapped_pages(&self) {
        self.kernel_cache.drop_unwanted(self.client.mapped_pages()).await;
    }

    fn mark_broken(&self, saved: &mut SavedHandle, record: &mut StateRecord) {
        saved.handle.is_broken = true;
        self.client.mount_state().save(record, || *saved);
    }

    fn restore_handle(&self, mut saved: SavedHandle, mut record: StateRecord) {
        let InheritedHandle { id, inode, mode, .. } = saved.handle;
        match self.client.handle_attr(id) {
            Ok(attr) => {
                self.inodes.note_setgid(&attr);
                // The kernel may have any size.
                self.inodes.note_extended(inode, u64::MAX);
                if mode.read {
                    let reply = OpenReply { handle: id.0, caching: saved.caching };
                    let may_have_pages = saved.caching != Caching::DirectWriter || self.client.has_mapped_pages(id);
                    self.pages.inherit(inode, reply, saved.size_at_open, may_have_pages);
                }
            }
            Err(_) => self.mark_broken(&mut saved, &mut record),
        }
        if saved.caching == Caching::DirectWriter {
            self.client.note_direct_writer(id);
        }
        if mode.append {
            self.appending.insert(id);
        }
        if let Some(local_copies) = &self.local_copies {
            local_copies.inherit(inode, id.0);
        }
        self.executing_files.opened(id.0, inode, saved.flags);
        self.choose_read_caches(id, saved.flags);
        self.repeats.opened.insert(saved.request, id);
        self.handle_records.insert(id.0, record);
    }
}
