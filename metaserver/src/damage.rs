//! Finds the damaged files below a directory, and keeps the marks that lead to them.
//!
//! The engine marks the ancestors of a damaged file within its shard, and never removes a mark.
//! Here the marks go on through other shards, and end when a search finds them outdated.
//! Not here: lost staged segments (`damage/audit.rs`).
//! Invariant: a mark ends only after its file's shard has said that the file is whole or gone.

pub(crate) mod audit;
pub(crate) mod replacement;
pub(crate) mod sweep;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use pando_engine::keys::slots::Slots;
use pando_engine::kv::any::AnyView;
use pando_engine::{Kv, ReadError, read};
use pando_types::command::{DamageChange, DamageMark, RenameMode};
use pando_types::limits::{ANCESTORS_PER_RENAME_MAX, FILES_PER_SEARCH_MAX};
use pando_types::request::{
    FindDamaged, FoundFile, FoundFiles, InodeQuery, ListDamaged, Located, Lookup, MarkAncestors,
};
use pando_types::{Command, Errno, ErrorKind, FeatureLevel, FileKind, FileName, FsError, InodeId, Reply, SlotId};
use tracing::warn;

use crate::cross_shard::removed;
use crate::leader::final_reply;
use crate::node::LocalNode;
use crate::replica::Replica;

/// The limit of concurrent questions to the store.
const CHECKS_IN_PARALLEL: usize = 32;

/// Reads a slot of a shard that this node leads.
async fn read_slot<T>(
    node: &LocalNode,
    slot: SlotId,
    read: impl Fn(&AnyView<'_>, &Slots) -> Result<T, ReadError>,
) -> Result<T, FsError> {
    let replica = node.leading_replica(node.shard_of(slot)?)?;
    replica.read_slot(slot, &|_| false, &read).await?.map_err(|error| replica.read_error(error))
}

/// An inode that is gone needs no change.
async fn propose(node: &LocalNode, inode: InodeId, change: DamageChange) -> Result<(), FsError> {
    let replica = node.leading_replica(node.shard_of(inode.slot())?)?;
    match final_reply(replica.proposer.propose_own(Command::Damage { inode, change }).await?)? {
        Reply::Done | Reply::Refused(Errno::ENOENT) => Ok(()),
        reply => Err(FsError::bug(format!("a record of damage was answered with {reply:?}"))),
    }
}

fn unless_gone<T: Default>(result: Result<T, FsError>) -> Result<T, FsError> {
    match result {
        Err(error) if error.errno == Errno::ENOENT => Ok(T::default()),
        result => result,
    }
}

/// Answers a [`ListDamaged`], and removes the outdated marks of its page.
pub(crate) async fn list(node: &LocalNode, request: ListDamaged) -> Result<FoundFiles, FsError> {
    let ListDamaged { top, from } = request;
    if top == InodeId::ROOT {
        let replica = node.leading_replica(node.shard_of(from.slot())?)?;
        let page =
            replica.read_slots_from(from.slot(), move |view, last| read::damaged_files(view, from, last)).await?;
        let next = page.found.next.or(page.next_slot.map(|slot| InodeId::new(slot, 0)));
        return Ok(FoundFiles { files: without_removed(node, page.found.files).await?, next });
    }
    let read = read_slot(node, top.slot(), |view, _| {
        if !read::is_flagged(view, top)? {
            return Ok(Default::default());
        }
        Ok((read::damaged_among(view, &[top])?, read::damage_marks(view, top, from, FILES_PER_SEARCH_MAX + 1)?))
    });
    let (mut files, mut marks) = read.await?;
    let next = marks.get(FILES_PER_SEARCH_MAX).map(|mark| mark.file);
    marks.truncate(FILES_PER_SEARCH_MAX);
    files.extend(check_marks(node, top, marks).await?);
    Ok(FoundFiles { files, next })
}

async fn list_anywhere(node: &LocalNode, request: ListDamaged) -> Result<FoundFiles, FsError> {
    let shard = node.shard_of(request.slot())?;
    unless_gone(if node.leader(shard).is_ok() {
        list(node, request).await
    } else {
        node.ask_shard(shard, request).await
    })
}

/// Counts the damaged files below a directory, and stops after the page that reaches `enough`.
pub(crate) async fn count_below(node: &LocalNode, top: InodeId, enough: u64) -> Result<u64, FsError> {
    let mut count = 0;
    let mut next = Some(InodeId(0));
    while let Some(from) = next.filter(|_| count < enough) {
        let page = list_anywhere(node, ListDamaged { top, from }).await?;
        count += page.files.len() as u64;
        next = page.next;
    }
    Ok(count)
}

/// Returns the files that are still damaged, and removes the other marks.
async fn check_marks(
    node: &LocalNode,
    directory: InodeId,
    mut marks: Vec<DamageMark>,
) -> Result<Vec<FoundFile>, FsError> {
    let mut files = Vec::new();
    for of_slot in marks.chunk_by(|one, other| one.file.slot() == other.file.slot()) {
        let request =
            FindDamaged { slot: of_slot[0].file.slot(), files: of_slot.iter().map(|mark| mark.file).collect() };
        let shard = node.shard_of(request.slot)?;
        let found =
            if node.leader(shard).is_ok() { find(node, request).await } else { node.ask_shard(shard, request).await };
        files.extend(found?.files);
    }
    let files = without_removed(node, files).await?;
    let damaged: BTreeSet<InodeId> = files.iter().map(|file| file.inode).collect();
    marks.retain(|mark| !damaged.contains(&mark.file));
    if !marks.is_empty() {
        propose(node, directory, DamageChange::Unmark(marks)).await?;
    }
    Ok(files)
}

/// Answers a [`FindDamaged`].
pub(crate) async fn find(node: &LocalNode, request: FindDamaged) -> Result<FoundFiles, FsError> {
    if request.files.len() > FILES_PER_SEARCH_MAX {
        return Err(FsError::user(Errno::E2BIG));
    }
    let files = read_slot(node, request.slot, |view, _| read::damaged_among(view, &request.files)).await?;
    Ok(FoundFiles { files, next: None })
}

/// Leaves out the files whose only directory is in a removed tree.
async fn without_removed(node: &LocalNode, mut files: Vec<FoundFile>) -> Result<Vec<FoundFile>, FsError> {
    let mut is_removed = BTreeMap::new();
    for file in &files {
        if let [directory] = file.directories[..]
            && let Entry::Vacant(unknown) = is_removed.entry(directory)
        {
            unknown.insert(removed::is_removed(node, directory).await?);
        }
    }
    files.retain(|file| !matches!(file.directories[..], [directory] if is_removed[&directory]));
    Ok(files)
}

/// Whether a command may rename a directory that has marks. It costs one read for a file.
pub(crate) fn may_move_marks(home: &Replica, command: &Command) -> bool {
    let (Command::Rename(rename) | Command::RenameIf(rename, _)) = command else { return false };
    if home.proposer.level() < FeatureLevel::DAMAGE {
        return false;
    }
    let view = home.kv.view();
    let may_have_marks =
        |id: InodeId| !home.summary().slots.has(id.slot()) || read::is_flagged(&view, id).unwrap_or(true);
    let source = read::dentry(&view, rename.parent, &rename.name).ok().flatten();
    rename.mode == RenameMode::Exchange
        || source.is_some_and(|source| source.kind == FileKind::Directory && may_have_marks(source.inode))
}

/// Removes the outdated marks that would make the engine refuse a rename.
pub(crate) async fn prepare_rename(node: &LocalNode, command: &Command) -> Result<(), FsError> {
    let (Command::Rename(rename) | Command::RenameIf(rename, _)) = command else { return Ok(()) };
    let target = (rename.mode == RenameMode::Exchange).then_some((rename.new_parent, &rename.new_name));
    for (parent, name) in [(rename.parent, &rename.name)].into_iter().chain(target) {
        if let Some(moved) = inode_of(node, parent, name).await? {
            count_below(node, moved, 1).await?;
        }
    }
    Ok(())
}

async fn inode_of(node: &LocalNode, parent: InodeId, name: &FileName) -> Result<Option<InodeId>, FsError> {
    let shard = node.shard_of(parent.slot())?;
    if node.leader(shard).is_ok() {
        let dentry = read_slot(node, parent.slot(), |view, _| read::dentry(view, parent, name)).await?;
        return Ok(dentry.map(|dentry| dentry.inode));
    }
    match node.ask_shard(shard, Lookup { name: name.clone(), in_fragment: false }.of(parent)).await {
        Ok(Located::Inode(found)) => Ok(Some(found.id())),
        // The engine gives the client the right refusal.
        Ok(Located::Fragmented(_)) | Err(FsError { kind: ErrorKind::User, .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Marks the ancestors of a newly damaged file in other shards, or leaves that to the sweep.
pub(crate) async fn spread_marks(node: &LocalNode, file: InodeId) {
    if let Err(error) = complete_marks(node, file).await {
        warn!(%file, %error, "a directory above a damaged file is not marked yet");
        node.damage.has_unmarked.store(true, Ordering::Relaxed);
    }
}

async fn complete_marks(node: &LocalNode, file: InodeId) -> Result<(), FsError> {
    let unmarked = read_slot(node, file.slot(), |view, slots| unmarked_ancestors(view, slots, file));
    for mut directory in unless_gone(unmarked.await)? {
        for _ in 0..ANCESTORS_PER_RENAME_MAX {
            let request = MarkAncestors { directory, file };
            let shard = node.shard_of(directory.slot())?;
            directory = if node.leader(shard).is_ok() {
                mark(node, request).await?
            } else {
                node.ask_shard(shard, request).await?
            };
            if directory == InodeId::ROOT {
                break;
            }
        }
    }
    Ok(())
}

/// Answers a [`MarkAncestors`].
pub(crate) async fn mark(
    node: &LocalNode,
    MarkAncestors { directory, file }: MarkAncestors,
) -> Result<InodeId, FsError> {
    propose(node, directory, DamageChange::Mark { file }).await?;
    let read = read_slot(node, directory.slot(), |view, slots| read::ancestors(view, slots, directory));
    Ok(unless_gone(read.await)?.remote.pop_first().unwrap_or(InodeId::ROOT))
}

/// The ancestors in other shards, and those that have joined the file's shard without a mark.
fn unmarked_ancestors(view: &AnyView<'_>, slots: &Slots, file: InodeId) -> Result<BTreeSet<InodeId>, ReadError> {
    let read::Ancestors { local, mut remote } = read::ancestors(view, slots, file)?;
    for directory in local {
        if read::damage_marks(view, directory, file, 1)?.first().is_none_or(|mark| mark.file != file) {
            remote.insert(directory);
        }
    }
    Ok(remote)
}
