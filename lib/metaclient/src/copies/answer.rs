//! Answers a query from current copies, or says which copy it lacks.

use std::time::Instant;

use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::request::{
    Answer, CopyBody, DirectoryEntry, DirectoryPage, InodeRef, Located, Partial, Query, ReadDir, Response,
};
use pando_types::{Attr, Errno, FileKind, FileName, FsError, InodeId};

use super::{CopyContext, CopyKey, CopyTable, Cover, Listing};

/// Why the copies do not answer a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Lack {
    Listing(InodeId),
    Attributes(InodeId),
    /// The attributes of several entries of the directory.
    Entries(Vec<InodeId>),
    Content(InodeId),
    /// Only a server has the answer.
    Server,
}

impl CopyTable {
    /// The inner result is that of the query.
    pub(crate) fn answer(
        &mut self,
        context: &CopyContext<'_>,
        key: CopyKey,
        query: &Query,
    ) -> Result<Result<Response, FsError>, Lack> {
        let known = self.inodes.get_mut(&key).ok_or(Lack::Server)?;
        known.used = context.now;
        known.is_attr_wanted |= matches!(query, Query::GetAttr(_));
        if key
            .snapshot
            .is_some_and(|generation| self.snapshots.get(&generation).is_none_or(|until| *until <= context.now))
        {
            return Err(Lack::Server);
        }
        let is_plain = || self.current(context, key).is_some_and(|known| known.is_plain);
        Ok(Ok(match query {
            Query::Lookup(lookup) => match self.lookup(context, key, &lookup.name)? {
                Some(found) => Located::Inode(found).into_response(),
                None => return Ok(Err(FsError::user(Errno::ENOENT))),
            },
            Query::GetAttr(_) => Partial::whole(self.attr(context, key)?).into_response(),
            Query::ReadDir(request) => Partial::whole(self.page(context, key, request)?).into_response(),
            Query::ReadContent(read) if read.offset == 0 => self.content(context, key, FileKind::File)?,
            Query::ReadLink(_) => self.content(context, key, FileKind::Symlink)?,
            Query::GetXattr(_) if is_plain() => return Ok(Err(FsError::user(Errno::ENODATA))),
            Query::ListXattr(_) if is_plain() => Response::Xattrs(Vec::new()),
            _ => return Err(Lack::Server),
        }))
    }

    /// A directory's attributes, if a server has read them since this client last changed it.
    /// Whether another client has changed it is left to the caller.
    pub(crate) fn attr_since_own_change(&mut self, directory: InodeId, now: Instant) -> Option<Attr> {
        let known = self.inodes.get_mut(&CopyKey::live(directory))?;
        known.used = now;
        known.is_attr_wanted = true;
        match known.cover {
            Cover::Own(_) if known.kind == FileKind::Directory => known.attr.clone(),
            _ => None,
        }
    }

    fn listing(&self, context: &CopyContext<'_>, key: CopyKey) -> Result<&Listing, Lack> {
        self.current_listing(context, key).ok_or(Lack::Listing(key.inode))
    }

    fn attr(&self, context: &CopyContext<'_>, key: CopyKey) -> Result<Attr, Lack> {
        self.current(context, key).and_then(|known| known.attr.clone()).ok_or(Lack::Attributes(key.inode))
    }

    fn lookup(&self, context: &CopyContext<'_>, key: CopyKey, name: &FileName) -> Result<Option<InodeRef>, Lack> {
        let entries = &self.listing(context, key)?.entries;
        let Ok(at) = entries.binary_search_by(|(listed, _)| listed.as_bytes().cmp(name.as_bytes())) else {
            return Ok(None);
        };
        let inode = entries[at].1;
        match self.attr(context, key.with(inode)) {
            Err(_) if (context.shard_of)(inode) != (context.shard_of)(key.inode) => {
                Ok(Some(InodeRef::Elsewhere(inode)))
            }
            attr => Ok(Some(InodeRef::Here(attr?))),
        }
    }

    fn page(&self, context: &CopyContext<'_>, key: CopyKey, request: &ReadDir) -> Result<DirectoryPage, Lack> {
        let all = &self.listing(context, key)?.entries;
        let is_before =
            |name: &FileName| request.after.as_ref().is_some_and(|after| name.as_bytes() <= after.as_bytes());
        let rest = &all[all.partition_point(|(name, _)| is_before(name))..];
        let limit = (request.limit as usize).clamp(1, DIR_ENTRIES_PER_PAGE_MAX);
        let mut entries = Vec::new();
        let mut lacking = Vec::new();
        for (name, inode) in rest.iter().take(limit) {
            let kind = self.inodes.get(&key.with(*inode)).ok_or(Lack::Server)?.kind;
            let mut entry = DirectoryEntry { name: name.clone(), inode: *inode, kind, attr: None, is_plain: false };
            if request.plus {
                if let Some(known) = self.current(context, key.with(*inode)) {
                    entry.attr.clone_from(&known.attr);
                    entry.is_plain = known.is_plain;
                } else if (context.shard_of)(*inode) == (context.shard_of)(key.inode) {
                    lacking.push(*inode);
                }
            }
            entries.push(entry);
        }
        if lacking.is_empty() {
            Ok(DirectoryPage { entries, end: rest.len() <= limit })
        } else {
            Err(Lack::Entries(lacking))
        }
    }

    fn content(&self, context: &CopyContext<'_>, key: CopyKey, kind: FileKind) -> Result<Response, Lack> {
        let known = self.current(context, key).ok_or(Lack::Attributes(key.inode))?;
        match &known.content {
            _ if known.kind != kind => Err(Lack::Server),
            CopyBody::Content(content) => Ok(content.as_ref().clone().into_response()),
            CopyBody::Target(target) => Ok(target.clone().into_response()),
            _ => Err(Lack::Content(key.inode)),
        }
    }
}
