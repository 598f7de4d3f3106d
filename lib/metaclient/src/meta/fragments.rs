//! Calls on fragmented directories: a name goes to its fragment, and listings and attributes are
//! gathered from all fragments.
//!
//! Invariant: a listing shows exactly once every name that existed all the time. For this the
//! directory itself is read before its fragments, because names move back only all at once.

use futures::future::{BoxFuture, join_all, try_join_all};
use pando_types::request::{DirectoryPage, GetAttr, InodeRef, Located, Lookup, Partial, ReadDir};
use pando_types::{Attr, Command, Errno, FileName, Fragments, FsError, InodeId, Reply};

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
            let (slot, used) = self.connection().fragments.route(&mut sent);
            match self.calls.change(slot, sent).await {
                Err(error) if error.errno == Errno::ENOENT && self.forget_merged(&used).await? => {}
                Ok(Reply::Fragmented(directory, map)) => self.connection().fragments.update(directory, map),
                reply => return T::from_reply(reply?),
            }
        }
        Err(FsError::unavailable("a name kept moving between fragments during a change"))
    }

    /// After an ENOENT from these fragments of these directories: drops the map of one whose
    /// fragment is gone. Returns whether there was one, so that the call must be repeated.
    pub(super) fn forget_merged<'a>(&'a self, used: &'a [(InodeId, InodeId)]) -> BoxFuture<'a, Result<bool, FsError>> {
        Box::pin(async move {
            for (directory, fragment) in used.iter().filter(|(directory, fragment)| directory != fragment) {
                match self.query(*fragment, GetAttr).await {
                    Ok(_) => {}
                    Err(error) if error.errno == Errno::ENOENT => {
                        self.connection().fragments.remove(*directory);
                        return Ok(true);
                    }
                    Err(error) => return Err(error),
                }
            }
            Ok(false)
        })
    }

    /// Looks a name up in the fragment that holds it.
    pub(super) async fn lookup_in_fragment(&self, parent: InodeId, name: &FileName) -> Result<InodeRef, FsError> {
        for _ in 0..MOVES_MAX {
            let home = self.connection().fragments.home(parent, name);
            match self.query(home, Lookup { name: name.clone(), in_fragment: home != parent }).await? {
                Located::Fragmented(map) => self.connection().fragments.update(parent, map),
                Located::Inode(found) => return Ok(found),
            }
        }
        Err(FsError::unavailable("a name kept moving between fragments during its lookup"))
    }

    /// The attributes of an inode, fragmented or not.
    pub(super) async fn gather_attr(&self, inode: InodeId) -> Result<Attr, FsError> {
        for _ in 0..MOVES_MAX {
            let Partial { own, fragments } = self.query(inode, GetAttr).await?;
            let Some(map) = fragments else {
                self.connection().fragments.remove(inode);
                return Ok(own);
            };
            match self.sum_fragment_attrs(inode, map, own).await {
                // The directory was removed or merged between the two requests.
                Err(error) if error.errno == Errno::ENOENT => {}
                sum => return sum,
            }
        }
        Err(FsError::user(Errno::ENOENT))
    }

    /// The attributes of a fragmented directory: the sums of entries and subdirectories, and the
    /// newest times.
    async fn sum_fragment_attrs(&self, directory: InodeId, map: Fragments, own: Attr) -> Result<Attr, FsError> {
        let mut sum = own;
        let parts = map.parts.clone();
        self.connection().fragments.update(directory, map);
        let requests = parts.iter().map(|part| self.query(*part, GetAttr));
        for part in join_all(requests).await {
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
        let maps = &self.connection().fragments;
        for _ in 0..MOVES_MAX {
            let (map, own) = match maps.complete(inode) {
                Some(map) => (map, None),
                None => match self.query(inode, request.clone()).await? {
                    Partial { own, fragments: None } => return Ok(own),
                    Partial { own, fragments: Some(map) } => (map, Some(own)),
                },
            };
            maps.update(inode, map.clone());
            match self.list_fragments(map, own, request).await {
                Err(error) if error.errno == Errno::ENOENT => maps.remove(inode),
                page => return page,
            }
        }
        Err(FsError::user(Errno::ENOENT))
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
