//! Snapshots as directories: `D/.snap/NAME` shows the tree of D as it was.
//!
//! `.snap` is virtual: it exists in every live directory and appears in no listing. This file
//! answers the reads of `.snap`, and translates the reads of inodes in snapshots. Not here: their
//! inode numbers (`snapshot_inodes.rs`), the limits on snapshots (`engine`).

use std::sync::Arc;
use std::time::Instant;

use futures::future::BoxFuture;
use pando_types::acl::{ACCESS_XATTR, Acl};
use pando_types::limits::CACHED_SNAPSHOT_ANCESTORS_MAX;
use pando_types::request::{
    DirectoryEntry, DirectoryPage, GetAttr, InodeQuery, InodeRead, InodeRef, Located, Partial, Query, ReadParent,
    Response,
};
use pando_types::{
    Attr, Errno, ErrorKind, FileKind, FileName, FsError, Generation, InodeId, NamedSnapshot, Snapshot, Timestamp,
    XattrName,
};

use super::Meta;
use crate::snapshot_access::SnapshotAncestor;
use crate::snapshot_inodes::{SNAP_NAME, SnapshotInode, is_snapshot_inode, pack, snapshot_index, translate_answer};

impl Meta {
    /// Decodes a snapshot inode number into (generation, server inode). `None` for a live inode or
    /// a `.snap` directory.
    pub(super) fn decode_snapshot_inode(&self, number: InodeId) -> Option<(Generation, InodeId)> {
        match is_snapshot_inode(number).then(|| self.connection().snapshots.decode(number)) {
            Some(Ok(SnapshotInode::File(snapshot, inode))) => Some((snapshot.generation, inode)),
            _ => None,
        }
    }

    /// The number of the server inode `inode` in the snapshot that `number` belongs to.
    pub(super) fn in_same_snapshot(&self, number: InodeId, inode: InodeId) -> Result<InodeId, FsError> {
        pack(snapshot_index(number), inode)
    }

    /// Resolves a path below a directory. The path may include `.snap`. Symbolic links are not
    /// followed.
    pub async fn resolve(&self, mut directory: InodeId, path: &[&[u8]]) -> Result<InodeId, FsError> {
        for name in path {
            let found = match *name {
                SNAP_NAME => self.snap_directory(directory).await?,
                name => self.lookup(directory, &FileName::new(name)?).await?,
            };
            directory = found.inode;
        }
        Ok(directory)
    }

    /// Reads an inode in a snapshot, or a `.snap` directory.
    pub(super) fn read_snapshot_inode(
        &self,
        number: InodeId,
        query: Query,
    ) -> BoxFuture<'_, Result<Response, FsError>> {
        // Boxed, because it runs further queries.
        Box::pin(async move {
            match self.connection().snapshots.decode(number)? {
                SnapshotInode::SnapDirectory(directory) => self.read_snap_directory(number, directory, query).await,
                SnapshotInode::File(snapshot, inode) => {
                    let read = InodeRead { inode, snapshot: Some(snapshot.generation), query };
                    translate_answer(snapshot_index(number), self.read(read).await?)
                }
            }
        })
    }

    /// The generation of the snapshot that an inode is in; 0 for any other inode.
    #[doc(hidden)]
    pub fn generation(&self, inode: InodeId) -> u64 {
        self.decode_snapshot_inode(inode).map_or(0, |(generation, _)| generation.0)
    }

    /// The attributes of a directory's `.snap`. ENOENT for a directory inside a snapshot.
    #[doc(hidden)]
    pub async fn snap_directory(&self, directory: InodeId) -> Result<Attr, FsError> {
        if is_snapshot_inode(directory) {
            return Err(FsError::user(Errno::ENOENT));
        }
        let attr = self.getattr(directory).await?;
        if attr.kind != FileKind::Directory {
            return Err(FsError::user(Errno::ENOTDIR));
        }
        Ok(Attr { inode: pack(0, directory)?, nlink: 2, size: 0, allocated: 0, ..attr })
    }

    async fn read_snap_directory(
        &self,
        number: InodeId,
        directory: InodeId,
        query: Query,
    ) -> Result<Response, FsError> {
        match &query {
            Query::GetAttr(query) => Ok(query.respond(Partial::whole(self.snap_directory(directory).await?))),
            Query::ReadParent(query) => Ok(query.respond(InodeRef::Here(self.getattr(directory).await?))),
            Query::Lookup(query) => {
                let inode = self.find_snapshot(directory, &query.name).await?;
                Ok(query.respond(Located::Inode(InodeRef::Elsewhere(inode))))
            }
            Query::ReadDir(query) => {
                let (after, limit) = (&query.after, query.limit);
                let is_after_cursor =
                    |snapshot: &NamedSnapshot| after.as_ref().is_none_or(|after| snapshot.name > *after);
                let all = self.visible_snapshots(directory, is_after_cursor).await?;
                let end = all.len() <= limit as usize;
                let entry = |snapshot: NamedSnapshot| {
                    let inode = self.snapshot_root(Snapshot { directory, ..snapshot.snapshot })?;
                    Ok::<_, FsError>(DirectoryEntry {
                        name: snapshot.name,
                        inode,
                        kind: FileKind::Directory,
                        attr: None,
                        is_plain: false,
                    })
                };
                let entries = all.into_iter().take(limit as usize).map(entry).collect::<Result<_, _>>()?;
                Ok(query.respond(Partial::whole(DirectoryPage { entries, end })))
            }
            Query::ReadNames(query) => {
                Ok(query.respond(vec![pando_types::request::NameRead::Skipped; query.names.len()]))
            }
            Query::ListXattr(query) => Ok(query.respond(Vec::new())),
            // Without the directory's ACL, its mode would grant the mask to the whole owning group.
            Query::GetXattr(query) if query.name.as_bytes() == ACCESS_XATTR => {
                Ok(query.respond(self.getxattr(directory, &query.name).await?))
            }
            Query::GetXattr(_) => Err(FsError::user(Errno::ENODATA)),
            Query::ReadProjectId(query) => Ok(query.respond(self.project_id(directory).await?)),
            Query::ReadUses(query) => Ok(query.respond(Vec::new())),
            Query::ReadContent(_)
            | Query::ReadLink(_)
            | Query::ReadLogged(_)
            | Query::ReadCopies(_)
            | Query::ReadSharedBytes(_) => {
                Err(FsError::bug(format!("the .snap directory {number} was read as a file")))
            }
        }
    }

    /// Looks a name up in the `.snap` of a directory.
    async fn find_snapshot(&self, directory: InodeId, name: &FileName) -> Result<InodeId, FsError> {
        let visited = &self.connection().snapshots;
        // Each mount of a job repeats this once a second, which must not all go to shard 0.
        if let Some(snapshot) = visited.last_named(directory, name)
            && self.confirm_snapshot(snapshot).await?
        {
            return self.snapshot_root(snapshot);
        }
        let asked = Instant::now();
        let found = self.visible_snapshots(directory, |snapshot| snapshot.name == *name).await?.pop();
        let found = found.ok_or_else(|| FsError::user(Errno::ENOENT))?.snapshot;
        let snapshot = Snapshot { directory, ..found };
        let inode = self.snapshot_root(snapshot)?;
        if found.directory == directory && self.keeps_copies() {
            visited.with_entry(inode, snapshot, |entry| entry.own_name = Some((name.clone(), asked)));
        }
        Ok(inode)
    }

    /// Whether any replica of the directory's shard still answers for a snapshot.
    async fn confirm_snapshot(&self, snapshot: Snapshot) -> Result<bool, FsError> {
        let read = InodeRead { inode: snapshot.directory, snapshot: Some(snapshot.generation), query: GetAttr.into() };
        match self.read_at_server(read).await {
            Err(error) if error.kind == ErrorKind::User => Ok(false),
            answer => answer.map(|_| true),
        }
    }

    /// The inode number of `.snap/NAME` for a snapshot.
    #[doc(hidden)]
    pub fn snapshot_root(&self, snapshot: Snapshot) -> Result<InodeId, FsError> {
        let (index, is_reused) = self.connection().snapshots.assign_index(snapshot)?;
        if is_reused {
            self.connection()
                .fragments
                .remove_matching(|directory| is_snapshot_inode(directory) && snapshot_index(directory) == index);
        }
        pack(index, snapshot.directory)
    }

    /// Records that a front end starts or stops referencing an inode. The numbers of a snapshot
    /// without references may be reused.
    #[doc(hidden)]
    pub fn hold(&self, inode: InodeId, is_referenced: bool) {
        if is_snapshot_inode(inode) {
            self.connection().snapshots.hold(inode, if is_referenced { 1 } else { -1 });
        }
    }

    /// The `wanted` snapshots that contain a directory, in name order: its own, and those of its
    /// ancestors that contained it at the time.
    async fn visible_snapshots(
        &self,
        directory: InodeId,
        wanted: impl Fn(&NamedSnapshot) -> bool + Send,
    ) -> Result<Vec<NamedSnapshot>, FsError> {
        let mut directories = vec![directory];
        while let Some(last) = directories.last().copied().filter(|last| *last != self.root()) {
            match self.parent(last).await?.inode {
                // The directory is moving into or out of this client's tenant.
                parent if parent == last => break,
                parent => directories.push(parent),
            }
        }
        let all = self.snapshots_of_directories(directories).await?;
        let mut visible: Vec<NamedSnapshot> = Vec::new();
        for snapshot in all.into_iter().filter(wanted) {
            // If names are equal, the snapshot of the nearer directory comes first and wins.
            let is_new = visible.iter().all(|entry| entry.name != snapshot.name);
            if is_new && self.was_in(directory, &snapshot).await? {
                visible.push(snapshot);
            }
        }
        visible.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(visible)
    }

    /// For the inode of `.snap/NAME`, when the snapshot was created. ENODATA for any other inode.
    #[doc(hidden)]
    pub async fn snapshot_created(&self, inode: InodeId) -> Result<Timestamp, FsError> {
        let absent = || FsError::user(Errno::ENODATA);
        let snapshot = match is_snapshot_inode(inode).then(|| self.connection().snapshots.decode(inode)).transpose()? {
            Some(SnapshotInode::File(snapshot, inode)) if snapshot.directory == inode => snapshot,
            _ => return Err(absent()),
        };
        let is_same = |entry: &NamedSnapshot| entry.snapshot.generation == snapshot.generation;
        self.visible_snapshots(snapshot.directory, is_same).await?.pop().map(|entry| entry.created).ok_or_else(absent)
    }

    /// For the inode of `E/.snap/NAME`: the directories that were above E, nearest first, up to
    /// the one that the snapshot was made of. Empty for a snapshot of E itself.
    pub async fn snapshot_ancestors(&self, number: InodeId) -> Result<Arc<[SnapshotAncestor]>, FsError> {
        let (generation, directory) = self.decode_snapshot_inode(number).ok_or(Errno::ESTALE)?;
        let snapshot = Snapshot { generation, directory };
        if let Some(cached) =
            self.connection().snapshots.with_entry(number, snapshot, |entry| entry.ancestors.clone()).flatten()
        {
            return Ok(cached);
        }
        let named = self.visible_snapshots(directory, |named| named.snapshot.generation == generation).await?.pop();
        let top = named.ok_or(Errno::ENOENT)?.snapshot.directory;
        let ancestors: Arc<[SnapshotAncestor]> = self.read_ancestors(number, top).await?.into();
        if ancestors.len() <= CACHED_SNAPSHOT_ANCESTORS_MAX {
            self.connection().snapshots.with_entry(number, snapshot, |entry| entry.ancestors = Some(ancestors.clone()));
        }
        Ok(ancestors)
    }

    /// Whether a directory was inside the snapshot's directory when the snapshot was created.
    async fn was_in(&self, directory: InodeId, snapshot: &NamedSnapshot) -> Result<bool, FsError> {
        let (top, generation, mut at) = (snapshot.snapshot.directory, snapshot.snapshot.generation, directory);
        while at != top {
            if at == self.root() {
                return Ok(false);
            }
            at = match self.calls.ask(at.slot(), ReadParent.in_snapshot(generation, at)).await {
                Ok(parent) if parent.id() == at => return Ok(false),
                Ok(parent) => parent.id(),
                Err(error) if matches!(error.errno, Errno::ENOENT | Errno::ESTALE) => return Ok(false),
                Err(error) => return Err(error),
            };
        }
        Ok(true)
    }

    /// The ancestors of a directory in a snapshot, nearest first, up to and including `top`.
    async fn read_ancestors(&self, mut at: InodeId, top: InodeId) -> Result<Vec<SnapshotAncestor>, FsError> {
        let live = |number| self.decode_snapshot_inode(number).map(|(_, inode)| inode).ok_or(Errno::ESTALE);
        let mut ancestors = Vec::new();
        while ![top, self.root()].contains(&live(at)?) {
            let attr = self.parent(at).await?;
            if attr.inode == at {
                return Err(FsError::user(Errno::ENOENT));
            }
            at = attr.inode;
            let acl = match self.getxattr(at, &XattrName::new(ACCESS_XATTR)?).await {
                Err(error) if error.errno == Errno::ENODATA => None,
                value => Acl::decode(&value?)?,
            };
            ancestors.push(SnapshotAncestor { inode: live(at)?, uid: attr.uid, gid: attr.gid, mode: attr.mode, acl });
        }
        Ok(ancestors)
    }
}
