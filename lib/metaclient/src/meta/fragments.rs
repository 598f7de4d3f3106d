//! Calls on fragmented directories: a name goes to its fragment, and listings and attributes are
//! gathered from all fragments.
//!
//! Invariant: a listing shows exactly once every name that existed all the time. For this the
//! directory itself is read before its fragments, because names only move to fragments.

use futures::future::{join_all, try_join_all};
use pando_types::request::{DirectoryPage, GetAttr, InodeRef, Located, Lookup, Partial, ReadDir};
use pando_types::{Attr, Command, FileName, Fragments, FsError, InodeId, Reply};

use super::Meta;
use crate::fragments::merge;
use crate::reply::FromReply;

/// The most attempts while a name keeps moving to a fragment. Each name normally moves only once.
const MOVES_MAX: usize = 16;
/// Entries requested from each fragment beyond its even share, so that few pages end early.
const SLACK: u32 = 8;

impl Meta {
    /// Sends a change of names to the fragments that hold them.
    pub(super) async fn change_names<T: FromReply>(&self, command: Command) -> Result<T, FsError> {
        for _ in 0..MOVES_MAX {
            let mut sent = command.clone();
            let slot = self.connection().fragments.route(&mut sent);
            match self.calls.change(slot, sent).await? {
                Reply::Fragmented(directory, map) => self.connection().fragments.update(directory, map),
                reply => return T::from_reply(reply),
            }
        }
        Err(FsError::unavailable("a name kept moving between fragments during a change"))
    }

    /// Looks a name up in the fragment that holds it.
    pub(super) async fn lookup_in_fragment(&self, parent: InodeId, name: &FileName) -> Result<InodeRef, FsError> {
        for _ in 0..MOVES_MAX {
            let home = self.connection().fragments.home(parent, name);
            match self.query(home, Lookup { name: name.clone() }).await? {
                Located::Fragmented(map) => self.connection().fragments.update(parent, map),
                Located::Inode(found) => return Ok(found),
            }
        }
        Err(FsError::unavailable("a name kept moving between fragments during its lookup"))
    }

    /// The attributes of a fragmented directory: the sums of entries and subdirectories, and the
    /// newest times.
    pub(super) async fn sum_fragment_attrs(
        &self,
        directory: InodeId,
        map: Fragments,
        own: Attr,
    ) -> Result<Attr, FsError> {
        let mut sum = own;
        let parts = map.parts.clone();
        self.connection().fragments.update(directory, map);
        let requests = parts.iter().map(|part| self.query(*part, GetAttr));
        for part in join_all(requests).await {
            // ENOENT here means that the directory was removed between the two requests.
            let part = part?.own;
            sum.size += part.size;
            sum.nlink = sum.nlink.saturating_add(part.nlink.saturating_sub(2));
            sum.mtime = crate::clock::later(sum.mtime, part.mtime);
            sum.ctime = crate::clock::later(sum.ctime, part.ctime);
            sum.version += part.version;
        }
        Ok(sum)
    }

    /// A page of a directory, fragmented or not.
    pub(super) async fn read_page(&self, inode: InodeId, request: &ReadDir) -> Result<DirectoryPage, FsError> {
        if let Some(map) = self.connection().fragments.complete(inode) {
            return self.list_fragments(map, None, request).await;
        }
        let Partial { own, fragments } = self.query(inode, request.clone()).await?;
        let Some(map) = fragments else { return Ok(own) };
        self.connection().fragments.update(inode, map.clone());
        self.list_fragments(map, Some(own), request).await
    }

    /// Lists all fragments and merges their pages with `own`, the page of the directory itself.
    async fn list_fragments(
        &self,
        map: Fragments,
        own: Option<DirectoryPage>,
        request: &ReadDir,
    ) -> Result<DirectoryPage, FsError> {
        let limit = request.limit;
        let share = limit.div_ceil(map.parts.len().max(1) as u32);
        let share = (share + share / 4 + SLACK).min(limit);
        let requests = map.parts.into_iter().map(|inode| async move {
            self.query(inode, ReadDir { limit: share, ..request.clone() }).await.map(|page| page.own)
        });
        let parts = try_join_all(requests).await?;
        Ok(merge(own.into_iter().chain(parts).collect(), limit as usize))
    }
}
