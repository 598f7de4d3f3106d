//! Reads and changes of many names at once, and changes under a condition.
//!
//! Invariant: results are in the order of the names, however the directory is fragmented.

use std::collections::BTreeMap;

use futures::future::join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_types::command::{Commit, Expected, LoggedObject, Publish, PublishedContent, PublishedFile, Rename};
use pando_types::foreign::ForeignObject;
use pando_types::limits::{ENTRY_BYTES_MAX, FILES_PER_PUBLISH_MAX, NAMES_PER_READ_MAX, NOTES_PER_COMMAND_MAX};
use pando_types::note::Note;
use pando_types::request::{LoggedBytes, NameRead, NamedInode, ReadForeignObject, ReadLogged, ReadNames};
use pando_types::{Attr, Command, Errno, Extent, FileKind, FileName, FsError, InodeId, Reply, SegmentId};

use super::{GETATTRS_MAX, LOOKUPS_MAX, Meta, Renamed, Unlinked};
use crate::calls::Calls;
use crate::reply::FromReply;
use crate::sent_commit::SEGMENTS_ENDED;
use crate::snapshot_inodes::is_snapshot_inode;

/// The most rounds of a publish while its directory's names move to fragments.
const ROUNDS_MAX: usize = 256;

impl Meta {
    /// Looks up any number of names in a directory. `None` is an absent name. For a name that needs
    /// several requests, the parts are read one after another. ENOENT, ENOTDIR.
    pub async fn read_names(&self, parent: InodeId, query: ReadNames) -> Result<Vec<Option<NamedInode>>, FsError> {
        let reads = self.read_names_in_place(parent, &query).await?;
        let mut all = Vec::with_capacity(reads.len());
        let mut skipped = Vec::new();
        for (at, read) in reads.into_iter().enumerate() {
            all.push(match read {
                NameRead::Absent => None,
                NameRead::Found(found) => Some(*found),
                NameRead::Skipped => {
                    skipped.push(at);
                    None
                }
            });
        }
        let query = &query;
        let singles = stream::iter(skipped).map(|at| async move {
            Ok::<_, FsError>((at, Box::pin(self.read_name(parent, &query.names[at], query)).await?))
        });
        let mut singles = singles.buffered(GETATTRS_MAX).boxed();
        while let Some((at, found)) = singles.try_next().await? {
            all[at] = found;
        }
        Ok(all)
    }

    /// For names whose [`Meta::read_names`] has failed in an outage. Each name has its own result,
    /// and none waits for a shard that is known to be down.
    #[doc(hidden)]
    pub async fn read_names_in_outage(
        &self,
        parent: InodeId,
        query: &ReadNames,
    ) -> Vec<Result<Option<NamedInode>, FsError>> {
        let meta = &Meta { calls: Calls { skips_outages: true, ..self.calls.clone() } };
        let singles = (0..query.names.len()).map(|at| Box::pin(meta.read_name(parent, &query.names[at], query)));
        stream::iter(singles).buffered(GETATTRS_MAX).boxed().collect().await
    }

    /// Like [`Meta::read_names`], but leaves the skipped names to the caller.
    #[doc(hidden)]
    pub async fn read_names_in_place(&self, parent: InodeId, query: &ReadNames) -> Result<Vec<NameRead>, FsError> {
        let mut reads = vec![NameRead::Skipped; query.names.len()];
        if is_snapshot_inode(parent) {
            return Ok(reads);
        }
        let mut by_home: BTreeMap<InodeId, Vec<usize>> = BTreeMap::new();
        for (at, name) in query.names.iter().enumerate() {
            by_home.entry(self.connection().fragments.home(parent, name)).or_default().push(at);
        }
        let mut parts: Vec<(InodeId, &[usize])> = Vec::new();
        for (home, all) in &by_home {
            parts.extend(all.chunks(NAMES_PER_READ_MAX).map(|part| (*home, part)));
        }
        for (home, part) in parts {
            let names = part.iter().map(|at| query.names[*at].clone()).collect();
            match self.query(home, ReadNames { names, content: query.content, xattr: query.xattr.clone() }).await {
                Ok(answer) => part.iter().zip(answer).for_each(|(at, read)| reads[*at] = read),
                // The names stay skipped.
                Err(error) if error.errno == Errno::ENOENT && self.forget_merged(&[(parent, home)]).await? => {}
                // An older server.
                Err(error) if error.errno == Errno::EOPNOTSUPP => {}
                Err(error) => return Err(error),
            }
        }
        Ok(reads)
    }

    async fn read_name(
        &self,
        parent: InodeId,
        name: &FileName,
        query: &ReadNames,
    ) -> Result<Option<NamedInode>, FsError> {
        for _ in 0..LOOKUPS_MAX {
            let attr = match self.lookup(parent, name).await {
                Err(error) if error.errno == Errno::ENOENT => return Ok(None),
                attr => attr?,
            };
            match self.read_rest(attr, query).await {
                // The name may have another inode by now.
                Err(error) if error.errno == Errno::ENOENT => {}
                found => return found.map(Some),
            }
        }
        Err(FsError::unavailable("a name kept being replaced during its lookup"))
    }

    async fn read_rest(&self, attr: Attr, query: &ReadNames) -> Result<NamedInode, FsError> {
        let xattr = match &query.xattr {
            Some(name) => match self.getxattr(attr.inode, name).await {
                Err(error) if error.errno == Errno::ENODATA => None,
                value => Some(value?),
            },
            None => None,
        };
        let has_content = query.content && attr.kind == FileKind::File;
        let content = if has_content { Some(self.content(attr.inode, 0).await?) } else { None };
        let attr = content.as_ref().map_or(attr, |content| content.attr.clone());
        Ok(NamedInode { attr, is_plain: false, xattr, content })
    }

    /// Creates or replaces any number of files with different names, in any order; see [`Publish`].
    /// They may take several commands, so after an error some of them can exist.
    pub async fn publish(&self, mut publish: Publish) -> Result<Vec<Result<Attr, Errno>>, FsError> {
        let mut left: Vec<(usize, PublishedFile)> =
            std::mem::take(&mut publish.files).into_iter().enumerate().collect();
        let mut results = vec![Err(Errno::EIO); left.len()];
        for _ in 0..ROUNDS_MAX {
            let batches = self.publish_batches(publish.parent, std::mem::take(&mut left));
            let sent = batches.iter().map(|(home, batch)| {
                let files = batch.iter().map(|(_, file)| in_slot_of(*home, file.clone())).collect();
                self.calls.change::<Reply>(home.slot(), Command::Publish(Publish { parent: *home, files, ..publish }))
            });
            for (reply, (home, batch)) in join_all(sent).await.into_iter().zip(batches) {
                let is_absent = reply.as_ref().is_err_and(|error| error.errno == Errno::ENOENT);
                if is_absent && self.forget_merged(&[(publish.parent, home)]).await? {
                    left.extend(batch);
                    continue;
                }
                let reply = reply?;
                if let Reply::Fragmented(directory, map) = reply {
                    self.connection().fragments.update(directory, map);
                    left.extend(batch);
                    continue;
                }
                let done = Vec::<Result<Attr, Errno>>::from_reply(reply)?;
                batch.into_iter().zip(done).for_each(|((at, _), result)| results[at] = result);
            }
            if left.is_empty() {
                return Ok(results);
            }
        }
        Err(FsError::unavailable("names kept moving between fragments during a change"))
    }

    /// Sorts files into commands, each with its directory or fragment.
    fn publish_batches(
        &self,
        parent: InodeId,
        mut files: Vec<(usize, PublishedFile)>,
    ) -> Vec<(InodeId, Vec<(usize, PublishedFile)>)> {
        files.sort_by_cached_key(|(_, file)| (self.connection().fragments.home(parent, &file.name), file.name.clone()));
        let (mut batches, mut bytes) = (Vec::<(InodeId, Vec<(usize, PublishedFile)>)>::new(), 0);
        for (at, file) in files {
            let (home, size) = (self.connection().fragments.home(parent, &file.name), file.encoded_bytes_max());
            bytes += size;
            match batches.last_mut().filter(|(last, batch)| *last == home && batch.len() < FILES_PER_PUBLISH_MAX) {
                Some((_, batch)) if bytes <= ENTRY_BYTES_MAX / 2 => batch.push((at, file)),
                _ => {
                    batches.push((home, vec![(at, file)]));
                    bytes = size;
                }
            }
        }
        batches
    }

    /// Moves a name if the new name is as expected. The servers keep a replaced file while any
    /// client has it open.
    pub async fn rename_if(&self, rename: Rename, expected: Expected) -> Result<Renamed, FsError> {
        self.change_names(Command::RenameIf(rename, expected)).await
    }

    /// Removes a name if it is as expected. The servers keep the file while it is open anywhere.
    pub async fn unlink_if(&self, parent: InodeId, name: &FileName, expected: Expected) -> Result<Unlinked, FsError> {
        self.change_names(Command::UnlinkIf { parent, name: name.clone(), expected }).await
    }

    /// Gives a name to an orphan that the session holds. ENOENT, EEXIST, EDQUOT; EXDEV if the name
    /// is in another shard.
    pub async fn link_orphan(&self, inode: InodeId, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        self.change_names(Command::LinkOrphan { inode, parent, name: name.clone() }).await
    }

    /// Removes the name of `directory` at once. The servers free the tree in the background. Only
    /// for root, or for a connection without a user. ENOENT, ENOTDIR, ENOTEMPTY, EBUSY.
    pub async fn detach(&self, parent: InodeId, name: &FileName, directory: InodeId) -> Result<(), FsError> {
        self.change_names(Command::Detach { parent, name: name.clone(), directory }).await
    }

    /// Creates a directory in the slot that `create` names, so that its files can share stored
    /// bytes with other files of that slot. Only for root, or for a connection without a user.
    pub async fn create_near(&self, create: pando_types::command::Create) -> Result<Attr, FsError> {
        self.change_names(Command::CreateNear(create)).await
    }

    /// The imported object that a foreign segment stands for. ENOENT if no file has it any more.
    pub async fn foreign_object(&self, segment: SegmentId) -> Result<ForeignObject, FsError> {
        self.calls.ask(segment.slot(), ReadForeignObject { segment }).await
    }

    /// Commits files of one slot together with the object of their segment; see
    /// [`Command::CommitLogged`].
    #[doc(hidden)]
    pub async fn commit_logged(
        &self,
        commit: Commit,
        object: LoggedObject,
    ) -> Result<Vec<Result<Attr, Errno>>, FsError> {
        let slot = object.segment_in(&commit)?.slot();
        match self.calls.change(slot, Command::CommitLogged(commit, object)).await {
            // Nothing was applied, and the sender still has the bytes.
            Err(error) if error.detail == SEGMENTS_ENDED => Err(FsError::user(Errno::EBUSY)),
            result => result,
        }
    }

    /// Reads a part of an extent whose segment came through the log.
    #[doc(hidden)]
    pub async fn logged_bytes(&self, inode: InodeId, part: Extent) -> Result<LoggedBytes, FsError> {
        self.query(inode, ReadLogged { part }).await
    }

    /// Stores notes about any number of inodes; see [`Command::Annotate`].
    pub async fn annotate(&self, mut notes: Vec<(InodeId, Note)>) -> Result<(), FsError> {
        notes.retain(|(inode, _)| !is_snapshot_inode(*inode));
        notes.sort_by_key(|(inode, _)| *inode);
        let slots: Vec<_> = notes.chunk_by(|a, b| a.0.slot() == b.0.slot()).collect();
        for slot in slots {
            for batch in slot.chunks(NOTES_PER_COMMAND_MAX) {
                let (inodes, notes) = batch.iter().cloned().unzip();
                self.calls.change::<()>(batch[0].0.slot(), Command::Annotate { inodes, notes }).await?;
            }
        }
        Ok(())
    }
}

/// A foreign segment must be in the slot of its file.
fn in_slot_of(home: InodeId, mut file: PublishedFile) -> PublishedFile {
    if let PublishedContent::Foreign(id, _) = &mut file.content {
        *id = SegmentId::new(id.session, home.slot(), id.sequence & ((1 << SegmentId::NUMBER_BITS) - 1));
    }
    file
}
