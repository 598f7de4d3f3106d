//! Names and attributes as this client sees them: from its delegations where possible, otherwise
//! from the metadata servers.
//!
//! The verbs mean the same as those of [`Meta`]. Not here: uncommitted bytes (`file/`).
//!
//! Invariant: a request about a locally created inode is sent only after its delegation's pending
//! changes are delivered.

mod adoption;
mod async_names;
mod batches;
pub(crate) mod delegation;
mod linked_names;
mod lookahead;
mod name_hints;
mod open_files;
mod own_changes;
mod projects;
mod removals;
mod use_reports;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use pando_metaclient::change_record::ChangeRecord;
use pando_metaclient::{BootInstant, Meta, Moment, Renamed, Unlinked};
use pando_types::caller::User;
use pando_types::command::{AttrChange, CloneRange, Create, Rename, RenameMode, XattrMode};
use pando_types::request::{ChangeHints, DirectoryPage, ReadDir};
use pando_types::{Attr, Errno, ErrorKind, FileKind, FileName, FsError, InodeId, XattrName};

use crate::file::{Committed, Metadata, OutgoingCommit};
use delegation::{DelegatedLookup, Delegations, HeldDelegation, LocalOutcome};
use name_hints::{NameHint, NameHints};
use own_changes::OwnChanges;

/// A listing of a delegated directory asks the shard for its page if more attributes are missing.
const MISSING_ATTRS_MAX: usize = 8;

/// The namespace of a client. Clones share the delegations and hints.
#[derive(Clone)]
pub(crate) struct Namespace {
    /// Carries the user that this handle acts for.
    meta: Meta,
    shared: Arc<SharedNamespace>,
}

struct SharedNamespace {
    delegations: Delegations,
    hints: NameHints,
    linked_names: linked_names::LinkedNames,
    /// Whether delegations are turned off.
    sync_names: bool,
    /// Whether delegations also remove and rename.
    async_names: AtomicBool,
    changes: OwnChanges,
    scores: adoption::Scores,
    lookahead: lookahead::Lookahead,
    use_reports: use_reports::UseReports,
    removals: removals::UnansweredRemovals,
}

impl Namespace {
    pub(crate) fn new(meta: Meta, sync_names: bool) -> Namespace {
        let shared = SharedNamespace {
            delegations: Delegations::new(meta.clone()),
            hints: NameHints::new(),
            linked_names: linked_names::LinkedNames::new(),
            sync_names,
            async_names: AtomicBool::new(false),
            changes: OwnChanges::new(),
            scores: adoption::Scores::new(),
            lookahead: lookahead::Lookahead::new(),
            use_reports: use_reports::UseReports::new(),
            removals: removals::UnansweredRemovals::default(),
        };
        Namespace { meta, shared: Arc::new(shared) }
    }

    /// The same namespace, with requests that carry `user`.
    pub(crate) fn as_user(&self, user: User) -> Namespace {
        Namespace { meta: self.meta.as_user(user), shared: self.shared.clone() }
    }

    /// See [`Meta::until`].
    pub(crate) fn until(&self, is_given_up: Arc<dyn Fn() -> bool + Send + Sync>) -> Namespace {
        Namespace { meta: self.meta.until(is_given_up), shared: self.shared.clone() }
    }

    /// See [`Meta::with_precondition`].
    pub(crate) fn with_precondition(&self, precondition: pando_metaclient::Precondition) -> Namespace {
        Namespace { meta: self.meta.with_precondition(precondition), shared: self.shared.clone() }
    }

    /// See [`Meta::recording`].
    pub(crate) fn recording(&self, record: Arc<ChangeRecord>) -> Namespace {
        Namespace { meta: self.meta.recording(record), shared: self.shared.clone() }
    }

    /// See [`Meta::with_hints`].
    pub(crate) fn with_hints(&self, hints: ChangeHints) -> Namespace {
        Namespace { meta: self.meta.with_hints(hints), shared: self.shared.clone() }
    }

    pub(crate) fn meta(&self) -> &Meta {
        &self.meta
    }

    pub(crate) fn delegations(&self) -> &Delegations {
        &self.shared.delegations
    }

    pub(crate) fn hints(&self) -> &NameHints {
        &self.shared.hints
    }

    fn changes(&self) -> &OwnChanges {
        &self.shared.changes
    }

    /// Frees what was fetched ahead under these leases.
    pub(crate) fn drop_ahead(&self, directories: &[InodeId]) {
        self.shared.lookahead.drop_directories(directories);
    }

    /// Frees what was fetched ahead and is not being used, or all of it.
    pub(crate) fn shrink_ahead(&self, drops_all: bool) {
        self.shared.lookahead.shrink(drops_all);
        self.meta.suspend_copies(drops_all);
    }

    /// Records that another client needs a directory, so that it is not asked for again soon.
    pub(crate) fn note_recall(&self, directory: InodeId) {
        self.shared.scores.pause(directory);
    }

    /// Gives back a delegation for which this client has no state.
    pub(crate) async fn give_back_unknown(&self, directory: InodeId) {
        // It could end a delegation that is being asked for meanwhile.
        let _running = self.changes().of_inode(directory);
        self.delegations().give_back_unknown(directory).await;
    }

    /// The directory whose delegation or lease allows caching a lookup sent after `since`.
    pub(crate) fn covers_name(&self, parent: InodeId, name: &FileName, since: Moment) -> Option<InodeId> {
        self.active_delegation(parent).or_else(|| self.meta.covers_name(parent, name, since))
    }

    /// Like [`Namespace::covers_name`], for the attributes of a directory or of a file in it.
    pub(crate) fn covers(&self, directory: InodeId, since: Moment) -> Option<InodeId> {
        // Other clients can change the files of an adopted directory without recalling it.
        let delegation = self.delegations().of(directory).filter(|held| !held.is_adopted && held.is_active());
        delegation.map(|held| held.root).or_else(|| self.meta.covers(directory, since).then_some(directory))
    }

    fn active_delegation(&self, directory: InodeId) -> Option<InodeId> {
        self.delegations().of(directory).filter(|delegation| delegation.is_active()).map(|delegation| delegation.root)
    }

    /// Delivers all pending changes, and reports any that were lost.
    pub(crate) async fn flush(&self) -> Result<(), FsError> {
        self.delegations().flush_all().await
    }

    /// Delivers the pending changes of an inode's delegation, and reports a lost change of the
    /// inode.
    pub(crate) async fn sync(&self, inode: InodeId) -> Result<(), FsError> {
        if let Some(delegation) = self.delegations().of(inode) {
            delegation.deliver().await;
        }
        if let Some(target) = self.merged_into(inode) {
            return Box::pin(self.sync(target)).await;
        }
        self.delegations().lost.report(inode)
    }

    /// Fails if a new file has not got its name.
    pub(crate) fn refuse_missing(&self, inode: InodeId) -> Result<(), FsError> {
        let lost = &self.delegations().lost;
        if lost.is_missing(inode) { lost.report(inode) } else { Ok(()) }
    }

    /// The directory that has replaced this one. Ask after a delivery, which can cause the merge.
    fn merged_into(&self, directory: InodeId) -> Option<InodeId> {
        self.delegations().merged.target_of(directory)
    }

    /// Delivers the pending changes of an inode's delegation. Returns the inode to ask for.
    async fn delivered(&self, inode: InodeId) -> InodeId {
        self.deliver_for(&[inode]).await;
        self.after_merge(inode)
    }

    /// The inode itself, or the directory that has replaced it.
    pub(crate) fn after_merge(&self, inode: InodeId) -> InodeId {
        self.merged_into(inode).unwrap_or(inode)
    }

    /// Delivers the pending changes of these inodes' delegations. A later sync reports failures.
    async fn deliver_for(&self, inodes: &[InodeId]) {
        for delegation in inodes.iter().filter_map(|inode| self.delegations().of(*inode)) {
            delegation.deliver().await;
        }
    }

    /// The attributes of a name's inode. ENOENT, ENOTDIR.
    pub(crate) async fn lookup(&self, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        let mut known = None;
        if let Some(delegation) = self.delegations().of(parent) {
            match delegation.lookup(parent, name) {
                Some(DelegatedLookup::Cached(attr)) => return Ok(attr),
                Some(DelegatedLookup::Absent) => return Err(FsError::user(Errno::ENOENT)),
                Some(DelegatedLookup::NameOnly(inode, _)) => known = Some(inode),
                None => delegation.deliver().await,
            }
        }
        if let Some(target) = self.merged_into(parent) {
            return Box::pin(self.lookup(target, name)).await;
        }
        let ahead = self.attr_ahead(parent, name).await.filter(|attr| known.is_none_or(|inode| inode == attr.inode));
        let attr = match (ahead, known) {
            (Some(attr), _) => attr,
            (None, Some(inode)) => {
                return Box::pin(self.getattr(inode)).await.inspect(|attr| self.note_lookup(parent, attr));
            }
            (None, None) => {
                let start = self.start_request();
                self.meta.lookup(parent, name).await.inspect(|attr| self.note_found(parent, name, attr, start))?
            }
        };
        self.note_lookup(parent, &attr);
        let Some(delegation) = self.delegations().of(attr.inode) else { return Ok(attr) };
        match delegation.attr(attr.inode) {
            Some(cached) => Ok(cached),
            // The server's answer may not count names that were not delivered yet.
            None if attr.kind == FileKind::Directory && delegation.is_active() => {
                Box::pin(self.getattr(attr.inode)).await
            }
            None => Ok(attr),
        }
    }

    /// Replaces attributes from a server by those of a delegation, which are newer.
    pub(crate) fn overlay(&self, attr: Attr) -> Attr {
        self.delegations().of(attr.inode).and_then(|delegation| delegation.attr(attr.inode)).unwrap_or(attr)
    }

    /// The attributes of an inode. ENOENT.
    pub(crate) async fn getattr(&self, inode: InodeId) -> Result<Attr, FsError> {
        let found = self.getattr_unmerged(inode).await;
        match found.as_ref().err().and_then(|_| self.merged_into(inode)) {
            Some(target) => Ok(Attr { inode, ..Box::pin(self.getattr(target)).await? }),
            None => found,
        }
    }

    async fn getattr_unmerged(&self, inode: InodeId) -> Result<Attr, FsError> {
        let Some(delegation) = self.delegations().of(inode) else { return self.meta.getattr(inode).await };
        if let Some(attr) = delegation.attr(inode) {
            return Ok(attr);
        }
        // Changes made after this point may be missing from the answer.
        let change_count = delegation.change_count();
        delegation.deliver().await;
        // An adopted directory's delegation does not keep other clients out of its subdirectories.
        let is_exclusive = delegation.is_active() && (inode == delegation.root || !delegation.is_adopted);
        let kept = if is_exclusive { self.meta.attr_since_own_change(inode) } else { None };
        let attr = match kept {
            Some(attr) => attr,
            None => self.meta.getattr(inode).await?,
        };
        delegation.update_attr(&attr, change_count);
        Ok(attr)
    }

    /// A page of a directory, in name order.
    pub(crate) async fn list(&self, directory: InodeId, request: ReadDir) -> Result<DirectoryPage, FsError> {
        if let Some(delegation) = self.delegations().of(directory) {
            let missing = |page: &DirectoryPage| page.entries.iter().filter(|entry| entry.attr.is_none()).count();
            match delegation.page(directory, &request) {
                Some(page) if !request.plus => return Ok(page),
                Some(page) if missing(&page) <= MISSING_ATTRS_MAX => return self.fetch_missing_attrs(page).await,
                _ => delegation.deliver().await,
            }
        }
        if let Some(target) = self.merged_into(directory) {
            return Box::pin(self.list(target, request)).await;
        }
        let start = self.start_request();
        let mut page = self.meta.list(directory, request).await?;
        for entry in &mut page.entries {
            entry.attr.iter().for_each(|attr| self.note_found(directory, &entry.name, attr, start));
            entry.attr = entry.attr.take().map(|attr| self.overlay(attr));
        }
        Ok(page)
    }

    /// Fetches the attributes that are not cached. Leaves out inodes that are gone.
    async fn fetch_missing_attrs(&self, mut page: DirectoryPage) -> Result<DirectoryPage, FsError> {
        for entry in page.entries.iter_mut().filter(|entry| entry.attr.is_none()) {
            match self.getattr(entry.inode).await {
                Err(error) if error.errno == Errno::ENOENT => {}
                answer => entry.attr = Some(answer?),
            }
        }
        page.entries.retain(|entry| entry.attr.is_some());
        Ok(page)
    }

    /// Creates a name and an inode. EEXIST, ENOENT, ENOTDIR.
    pub(crate) async fn create(&self, create: Create) -> Result<Attr, FsError> {
        if create.node.kind() != FileKind::Directory {
            self.count_change(create.parent, adoption::CREATE_SCORE).await;
        }
        let _running = self.changes().of_inode(create.parent);
        if let Some(delegation) = self.delegations().of(create.parent) {
            if let Some(attr) = self.create_locally(&delegation, &create).await? {
                return Ok(attr);
            }
            delegation.deliver().await;
        }
        if let Some(target) = self.merged_into(create.parent) {
            return Box::pin(self.create(Create { parent: target, ..create })).await;
        }
        // The kernel then resolves the path again, and finds the directory that has the name.
        if self.delegations().lost.is_missing(create.parent) {
            return Err(FsError::user(Errno::ESTALE));
        }
        let (parent, name, kind) = (create.parent, create.name.clone(), create.node.kind());
        let attr = match kind == FileKind::Directory && !self.shared.sync_names && self.delegations().have_room() {
            true => {
                let begun = BootInstant::now();
                let created = self.meta.create_delegated(create).await;
                self.evict_unless_refused(&created, &[parent]);
                let (attr, delegated) = created?;
                if delegated {
                    self.delegations().begin(attr.clone(), begun);
                }
                attr
            }
            false => {
                let start = self.start_request();
                let created = self.meta.create(create).await;
                self.evict_unless_refused(&created, &[parent]);
                created.inspect(|attr| self.note_found(parent, &name, attr, start))?
            }
        };
        self.set_entry(parent, &name, Some((attr.inode, kind)));
        Ok(attr)
    }

    async fn create_locally(&self, delegation: &Arc<HeldDelegation>, create: &Create) -> Result<Option<Attr>, FsError> {
        loop {
            match delegation.create(create, |inode| self.meta.record_local_change(inode))? {
                LocalOutcome::Done(attr) => {
                    self.delegations().record_created(attr.inode, delegation);
                    delegation.deliver_soon();
                    return Ok(Some(attr));
                }
                LocalOutcome::Full => {
                    delegation.deliver().await;
                    self.delegations().unindex(delegation.shrink());
                }
                LocalOutcome::NeedsIds if delegation.reserve().await => {}
                LocalOutcome::NeedsIds | LocalOutcome::Remote => return Ok(None),
            }
        }
    }

    /// Removes a name. See [`Meta::unlink`].
    pub(crate) async fn unlink(
        &self,
        parent: InodeId,
        name: &FileName,
        unheld: Option<NameHint>,
    ) -> Result<Unlinked, FsError> {
        self.count_removal(parent).await;
        let _running = self.changes().of_name(parent, name);
        if let Some(closed) = unheld
            && self.unlink_locally(parent, name, closed).await
        {
            return Ok(Unlinked { inode: closed.inode, held: false });
        }
        self.deliver_for(&[parent]).await;
        if let Some(target) = self.merged_into(parent) {
            return Box::pin(self.unlink(target, name, unheld)).await;
        }
        self.delegations().taken.refuse(parent, name).await?;
        let unlinked = self.removal().meta.unlink(parent, name, unheld.map(|hint| hint.inode)).await;
        if let Ok(unlinked) = &unlinked {
            self.evict(unlinked.inode);
            self.set_entry(parent, name, None);
        }
        self.evict_unless_refused(&unlinked, &[parent]);
        unlinked
    }

    /// Removes an empty directory. ENOTEMPTY, ENOTDIR.
    pub(crate) async fn rmdir(&self, parent: InodeId, name: &FileName) -> Result<(), FsError> {
        let _running = self.changes().of_name(parent, name);
        if self.rmdir_locally(parent, name).await {
            return Ok(());
        }
        // The directory itself may be delegated and have undelivered names.
        self.delegations().deliver_all().await;
        if let Some(target) = self.merged_into(parent) {
            return Box::pin(self.rmdir(target, name)).await;
        }
        self.delegations().taken.refuse(parent, name).await?;
        let found = self.delegations().of(parent).and_then(|delegation| delegation.lookup(parent, name));
        let removed = self.meta.rmdir(parent, name).await;
        if removed.is_ok() {
            if let Some(DelegatedLookup::NameOnly(inode, _) | DelegatedLookup::Cached(Attr { inode, .. })) = found {
                self.evict(inode);
            }
            self.set_entry(parent, name, None);
        }
        self.evict_unless_refused(&removed, &[parent]);
        removed
    }

    /// Unless the server refused it, a failed call may have taken effect: evicts these directories.
    fn evict_unless_refused<T>(&self, result: &Result<T, FsError>, directories: &[InodeId]) {
        if result.as_ref().is_err_and(|error| error.kind != ErrorKind::User) {
            directories.iter().for_each(|directory| self.evict(*directory));
        }
    }

    /// Evicts an inode from its delegation, because it may change without the delegation's
    /// knowledge.
    fn evict(&self, inode: InodeId) {
        if let Some(delegation) = self.delegations().of(inode) {
            self.delegations().unindex(delegation.update_tree(|tree| tree.evict(inode)));
        }
    }

    /// Moves a name.
    pub(crate) async fn rename(&self, rename: Rename) -> Result<Renamed, FsError> {
        let (from, to) = ((rename.parent, rename.name.clone()), (rename.new_parent, rename.new_name.clone()));
        let exchange = rename.mode == RenameMode::Exchange;
        if from.0 == to.0 {
            self.count_removal(from.0).await;
        }
        let _running = (self.changes().of_name(from.0, &from.1), self.changes().of_name(to.0, &to.1));
        if let Some(renamed) = self.rename_locally(&rename).await {
            return Ok(renamed);
        }
        // The replaced entry may be a delegated directory with undelivered names.
        self.delegations().deliver_all().await;
        if let Some(target) = self.merged_into(rename.parent) {
            return Box::pin(self.rename(Rename { parent: target, ..rename })).await;
        }
        if let Some(target) = self.merged_into(rename.new_parent) {
            return Box::pin(self.rename(Rename { new_parent: target, ..rename })).await;
        }
        self.delegations().taken.refuse(rename.parent, &rename.name).await?;
        let are_distinct = self.are_distinct(&rename);
        let source = self.evict_named(from.0, &from.1);
        self.evict_named(to.0, &to.1);
        let renamed = self.removal().meta.rename(rename).await;
        renamed.iter().for_each(|_| self.delegations().taken.remove(to.0, &to.1));
        // A rename between two links of one inode succeeds, replaces nothing, and keeps both names.
        let has_moved = renamed.as_ref().is_ok_and(|renamed| are_distinct || renamed.replaced.is_some());
        match source {
            Some(entry) if has_moved && !exchange => {
                self.set_entry(from.0, &from.1, None);
                self.set_entry(to.0, &to.1, Some(entry));
            }
            _ if renamed.is_ok() => [from.0, to.0].into_iter().for_each(|parent| self.evict(parent)),
            _ => self.evict_unless_refused(&renamed, &[from.0, to.0]),
        }
        renamed
    }

    /// Whether the delegations show that the names of a rename are not two links of one inode.
    fn are_distinct(&self, rename: &Rename) -> bool {
        let cached = |parent, name| self.delegations().of(parent)?.lookup(parent, name);
        match cached(rename.parent, &rename.name) {
            None => false,
            Some(
                DelegatedLookup::NameOnly(_, FileKind::Directory)
                | DelegatedLookup::Cached(Attr { nlink: 1, .. } | Attr { kind: FileKind::Directory, .. }),
            ) => true,
            Some(_) => matches!(cached(rename.new_parent, &rename.new_name), Some(DelegatedLookup::Absent)),
        }
    }

    /// Evicts and returns the inode of a cached name. After a rename, other clients may reach that
    /// inode without recalling the delegation.
    fn evict_named(&self, parent: InodeId, name: &FileName) -> Option<(InodeId, FileKind)> {
        match self.delegations().of(parent)?.lookup(parent, name)? {
            DelegatedLookup::Absent => None,
            DelegatedLookup::NameOnly(inode, kind) | DelegatedLookup::Cached(Attr { inode, kind, .. }) => {
                self.evict(inode);
                Some((inode, kind))
            }
        }
    }

    /// Records that a server has set a name to an inode, or removed it.
    fn set_entry(&self, parent: InodeId, name: &FileName, to: Option<(InodeId, FileKind)>) {
        self.delegations().taken.remove(parent, name);
        if let Some(delegation) = self.delegations().of(parent) {
            delegation.update_tree(|tree| tree.set_entry(parent, name, to));
        }
    }

    /// Creates a hard link. EEXIST, EMLINK, EPERM for a directory.
    pub(crate) async fn link(&self, target: InodeId, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        let _running = (self.changes().of_inode(target), self.changes().of_inode(parent));
        self.deliver_for(&[target, parent]).await;
        if let Some(directory) = self.merged_into(parent) {
            return Box::pin(self.link(target, directory, name)).await;
        }
        self.evict(target);
        let attr = self.meta.link(target, parent, name).await;
        if let Ok(attr) = &attr {
            self.set_entry(parent, name, Some((attr.inode, attr.kind)));
        }
        self.evict_unless_refused(&attr, &[parent]);
        attr
    }

    /// Changes attributes, and the size (bytes) if given.
    pub(crate) async fn setattr(
        &self,
        target: InodeId,
        change: AttrChange,
        size: Option<u64>,
    ) -> Result<Attr, FsError> {
        let changed = self.setattr_unmerged(target, change, size).await;
        match changed.as_ref().err().and_then(|_| self.merged_into(target)) {
            Some(other) => Ok(Attr { inode: target, ..Box::pin(self.setattr(other, change, size)).await? }),
            None => changed,
        }
    }

    async fn setattr_unmerged(&self, target: InodeId, change: AttrChange, size: Option<u64>) -> Result<Attr, FsError> {
        let _running = self.changes().of_inode(target);
        let Some(delegation) = self.delegations().of(target) else {
            return self.meta.setattr(target, change, size).await;
        };
        while size.is_none() {
            match delegation.set(target, &change) {
                LocalOutcome::Done(attr) => {
                    delegation.deliver_soon();
                    return Ok(attr);
                }
                LocalOutcome::Full => delegation.deliver().await,
                LocalOutcome::NeedsIds | LocalOutcome::Remote => break,
            }
        }
        self.change_at_shard(target, self.meta.setattr(target, change, size)).await
    }

    /// Sends a change of an inode to its shard, and keeps the inode's delegation up to date.
    async fn change_at_shard(
        &self,
        target: InodeId,
        change: impl Future<Output = Result<Attr, FsError>>,
    ) -> Result<Attr, FsError> {
        let Some(delegation) = self.delegations().of(target) else { return change.await };
        let change_count = delegation.change_count();
        delegation.deliver().await;
        delegation.update_tree(|tree| tree.invalidate_attr(target));
        let attr = change.await?;
        delegation.update_attr(&attr, change_count);
        Ok(attr)
    }

    /// Shares a byte range of one file with another, and returns the target's attributes.
    pub(crate) async fn clone_range(&self, range: CloneRange) -> Result<Attr, FsError> {
        let _running = self.changes().of_inode(range.to);
        self.deliver_for(&[range.from]).await;
        self.change_at_shard(range.to, self.meta.clone_range(range)).await
    }

    /// A symbolic link's target. EINVAL for anything else.
    pub(crate) async fn readlink(&self, inode: InodeId) -> Result<Vec<u8>, FsError> {
        self.deliver_for(&[inode]).await;
        self.meta.readlink(inode).await.inspect(|target| self.shared.linked_names.record(inode, target))
    }

    /// The parent of a directory. The root is its own parent.
    pub(crate) async fn parent(&self, inode: InodeId) -> Result<Attr, FsError> {
        let inode = self.delivered(inode).await;
        self.meta.parent(inode).await.map(|attr| self.overlay(attr))
    }

    /// An extended attribute. ENODATA.
    pub(crate) async fn getxattr(&self, inode: InodeId, name: &XattrName) -> Result<Vec<u8>, FsError> {
        // A cached inode has no extended attributes: setting one evicts it.
        if self.delegated_attr(inode).is_some() || self.is_known_plain(inode) {
            return Err(FsError::user(Errno::ENODATA));
        }
        let inode = self.delivered(inode).await;
        self.meta.getxattr(inode, name).await
    }

    /// Names of the extended attributes.
    pub(crate) async fn listxattr(&self, inode: InodeId) -> Result<Vec<XattrName>, FsError> {
        if self.delegated_attr(inode).is_some() || self.is_known_plain(inode) {
            return Ok(Vec::new());
        }
        let inode = self.delivered(inode).await;
        self.meta.listxattr(inode).await
    }

    /// Sets an extended attribute. `mode` can make it fail with EEXIST or ENODATA.
    pub(crate) async fn setxattr(
        &self,
        inode: InodeId,
        name: &XattrName,
        value: Vec<u8>,
        mode: XattrMode,
    ) -> Result<(), FsError> {
        let _running = self.changes().of_inode(inode);
        self.deliver_for(&[inode]).await;
        if let Some(target) = self.merged_into(inode) {
            return Box::pin(self.setxattr(target, name, value, mode)).await;
        }
        self.evict(inode);
        self.meta.setxattr(inode, name, value, mode).await
    }

    /// Removes an extended attribute. ENODATA.
    pub(crate) async fn removexattr(&self, inode: InodeId, name: &XattrName) -> Result<(), FsError> {
        let _running = self.changes().of_inode(inode);
        self.deliver_for(&[inode]).await;
        if let Some(target) = self.merged_into(inode) {
            return Box::pin(self.removexattr(target, name)).await;
        }
        self.meta.removexattr(inode, name).await
    }

    /// Delivers a commit through the delegation that all its files belong to. Returns the commit as
    /// the error if there is no such delegation.
    async fn commit_through_delegation(&self, commit: OutgoingCommit) -> Result<Committed, OutgoingCommit> {
        let delegations: Vec<_> = commit.inodes().map(|inode| self.delegations().of(inode)).collect();
        let is_same = |delegation: &Arc<HeldDelegation>, other: &Option<Arc<HeldDelegation>>| {
            other.as_ref().is_some_and(|other| Arc::ptr_eq(other, delegation))
        };
        let common = delegations
            .first()
            .cloned()
            .flatten()
            .filter(|delegation| delegations.iter().all(|other| is_same(delegation, other)));
        let commit = match common {
            Some(delegation) => match delegation.commit(commit) {
                Ok(answer) => {
                    match delegation.is_expedited() {
                        true => delegation.deliver().await,
                        false => delegation.deliver_soon(),
                    }
                    return Ok(match answer.await {
                        // The delegation has ended with its session, but the files are still there.
                        Ok(Err(error)) if error == FsError::user(Errno::ESTALE) => Err(Errno::EAGAIN.into()),
                        Ok(committed) => committed,
                        Err(_) => Err(FsError::bug("a commit was dropped")),
                    });
                }
                Err(commit) => commit,
            },
            None => commit,
        };
        for delegation in delegations.into_iter().flatten() {
            delegation.deliver().await;
        }
        Err(commit)
    }

    async fn send_commit(&self, commit: OutgoingCommit) -> Committed {
        let changes = self.changes();
        let kept = self.begin_commit(&commit.commit);
        let running = changes.begin(commit.inodes().map(|inode| changes.inode(inode)).collect::<Vec<_>>());
        let results = match self.commit_through_delegation(commit).await {
            Ok(committed) => committed?,
            Err(commit) => self.commit_at_shard(commit).await?,
        };
        if let (Some(kept), [Ok(attr)]) = (kept, &results[..])
            && let Some(mark) = running.end_alone(kept.mark)
        {
            self.end_commit(kept, attr, mark);
        }
        Ok(results)
    }

    /// Sends a commit directly to the shard, and caches the results in the files' delegations.
    async fn commit_at_shard(&self, OutgoingCommit { commit, object, guards, senders }: OutgoingCommit) -> Committed {
        let delegations: Vec<_> = commit.files.iter().map(|file| self.delegations().of(file.inode)).collect();
        let counted: Vec<_> = delegations
            .into_iter()
            .map(|delegation| delegation.map(|delegation| (delegation.change_count(), delegation)))
            .collect();
        for (_, delegation) in counted.iter().flatten() {
            delegation.deliver().await;
        }
        let committing = senders.into_terms().map(|terms| self.meta.committing(terms));
        let meta = committing.as_ref().unwrap_or(&self.meta);
        let results = match object {
            object if guards.iter().any(Option::is_some) => meta.commit_guarded(commit, object, guards).await?,
            Some(object) => meta.commit_logged(commit, object).await?,
            None => meta.commit(commit).await?,
        };
        for (delegation, attr) in counted.iter().zip(&results) {
            if let (Some((change_count, delegation)), Ok(attr)) = (delegation, attr) {
                delegation.record_commit(*change_count, attr);
            }
        }
        Ok(results)
    }
}
