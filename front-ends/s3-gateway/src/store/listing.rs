//! Lists a tree in the order of S3, where a directory sorts as its name and a slash.
//!
//! Directories return names in byte order, so `a` comes before `a-b` although `a/` comes after it.
//! A directory is therefore held back until the next name is past it. Invariant: a page begins by
//! seeking, so its cost does not depend on its position.

use std::collections::VecDeque;

use futures::stream::{self, StreamExt, TryStreamExt};
use pando_client::permission::{EXECUTE, READ};
use pando_types::limits::{DIR_ENTRIES_PER_PAGE_MAX, NAME_BYTES_MAX};
use pando_types::{Errno, FileName, FsError};

use super::Requester;
use super::draft::remove_abandoned;
use crate::error::{ApiResult, unless};
use crate::key::{HIDDEN, is_older, segment, time_of_draft};
use crate::limits::{KEY_BYTES_MAX, SEARCHES_MAX};
use crate::record::{ObjectInode, PublicAccess};

/// The fewest names that are read at once, because some of them may be skipped.
const NAMES_MIN: usize = 32;

/// Empty texts mean that the request has none.
pub(crate) struct ListQuery<'a> {
    pub prefix: &'a str,
    pub delimiter: &'a str,
    pub after: &'a str,
    pub limit: usize,
}

impl ListQuery<'_> {
    /// The common prefix that stands for a key.
    pub fn roll_up<'k>(&self, key: &'k str) -> Option<&'k str> {
        let at = key.strip_prefix(self.prefix).filter(|_| !self.delimiter.is_empty())?.find(self.delimiter)?;
        Some(&key[..self.prefix.len() + at + self.delimiter.len()])
    }

    /// The least bytes that a listed key can have.
    fn lower_bound(&self) -> Vec<u8> {
        let bound = match self.roll_up(self.after) {
            Some(common) => past(common),
            None if self.after.is_empty() => Vec::new(),
            None => [self.after.as_bytes(), b"\0"].concat(),
        };
        bound.max(self.prefix.into())
    }
}

/// Sorts after every key with this prefix, because UTF-8 has no byte 0xff.
fn past(prefix: &str) -> Vec<u8> {
    [prefix.as_bytes(), b"\xff"].concat()
}

#[derive(Default)]
pub(crate) struct ListPage {
    /// Keys with their objects, and common prefixes without.
    pub entries: Vec<(String, Option<ObjectInode>)>,
    pub is_truncated: bool,
}

/// A directory that is being listed.
struct ListedDirectory {
    inode: ObjectInode,
    /// Empty, or with a slash at its end.
    key: String,
    /// The last name that was read or skipped.
    cursor: Option<FileName>,
    is_read: bool,
    /// Keys in the order of their names.
    ahead: VecDeque<(String, ObjectInode)>,
    /// Directories that are held back. The last one sorts first.
    held: Vec<(String, ObjectInode)>,
}

impl ListedDirectory {
    fn new(key: String, inode: ObjectInode) -> ListedDirectory {
        ListedDirectory { inode, key, cursor: None, is_read: false, ahead: VecDeque::new(), held: Vec::new() }
    }

    /// The next key. `None` at the end, or if more names have to be read first.
    fn next(&mut self) -> Option<(String, ObjectInode)> {
        while let Some((key, inode)) = self.ahead.front() {
            if self.held.last().is_some_and(|(held, _)| held < key) {
                return self.held.pop();
            }
            if !inode.is_directory() {
                return self.ahead.pop_front();
            }
            self.held.extend(self.ahead.pop_front());
        }
        if self.is_read { self.held.pop() } else { None }
    }
}

/// For a lower bound within a directory: the name to read after, and the names up to it whose keys
/// can still reach the bound.
fn seek(bound: &[u8]) -> Option<(FileName, Vec<FileName>)> {
    let length = bound.iter().position(|byte| matches!(byte, b'/' | 0)).unwrap_or(bound.len()).min(NAME_BYTES_MAX);
    let ends = (1..=length).filter(|end| *end == length || bound[*end] < b'/');
    let candidates = ends.filter_map(|end| FileName::new(&bound[..end]).ok()).collect();
    let mut cursor = bound[..length].to_vec();
    if bound.get(length) == Some(&b'/') && length < NAME_BYTES_MAX {
        cursor.push(b'.');
        cursor.resize(NAME_BYTES_MAX, 0xff);
    }
    Some((FileName::new(&cursor).ok()?, candidates))
}

impl Requester {
    pub async fn list(&self, bucket: &str, query: &ListQuery<'_>) -> ApiResult<ListPage> {
        let base = &query.prefix[..query.prefix.rfind('/').map_or(0, |slash| slash + 1)];
        let names = base.split_terminator('/').map(segment).collect::<ApiResult<Vec<_>>>().ok();
        let path = self.walk(bucket, names.as_deref().unwrap_or_default()).await?;
        self.check_public(&path.directories[0], PublicAccess::Read)?;
        let Some(top) = names.and_then(|names| path.directories.into_iter().nth(names.len())) else {
            return Ok(ListPage::default());
        };
        self.check(&top, READ | EXECUTE).await?;
        let mut page = ListPage::default();
        if query.limit > 0 {
            self.fill(&mut page.entries, ListedDirectory::new(base.into(), top), query).await?;
            page.is_truncated = page.entries.len() > query.limit;
            page.entries.truncate(query.limit);
        }
        Ok(page)
    }

    /// Finds one entry more than the limit, if there is one.
    async fn fill(
        &self,
        entries: &mut Vec<(String, Option<ObjectInode>)>,
        top: ListedDirectory,
        query: &ListQuery<'_>,
    ) -> Result<(), FsError> {
        let mut bound = query.lower_bound();
        if top.inode.is_directory_object() && !top.key.is_empty() && top.key.as_bytes() >= &bound[..] {
            entries.push((top.key.clone(), Some(top.inode.clone())));
        }
        let mut stack = vec![top];
        while entries.len() <= query.limit {
            let Some(directory) = stack.last_mut() else { break };
            let Some((key, inode)) = directory.next() else {
                match directory.is_read {
                    true => drop(stack.pop()),
                    false => self.read_ahead(directory, query, &bound, query.limit + 1 - entries.len()).await?,
                }
                continue;
            };
            let (is_directory, is_reached) = (inode.is_directory(), key.as_bytes() >= &bound[..]);
            if !(is_reached || is_directory && bound.starts_with(key.as_bytes())) {
                continue;
            }
            if let Some(common) = query.roll_up(&key) {
                if is_reached {
                    bound = past(common);
                    entries.push((common.into(), None));
                }
                continue;
            }
            if !is_directory {
                entries.push((key, Some(inode)));
                continue;
            }
            if is_reached && inode.is_directory_object() {
                entries.push((key.clone(), Some(inode.clone())));
            }
            if self.may_list(&directory.inode, &inode).await? {
                stack.push(ListedDirectory::new(key, inode));
            }
        }
        Ok(())
    }

    async fn may_list(&self, parent: &ObjectInode, directory: &ObjectInode) -> Result<bool, FsError> {
        let entered = self.caller.check_snapshot_entry(parent.attr.inode, &directory.attr).await;
        let checked = self.check(directory, READ | EXECUTE).await.and(entered);
        Ok(unless(&[Errno::EACCES, Errno::ENOENT], checked)?.is_some())
    }

    async fn read_ahead(
        &self,
        directory: &mut ListedDirectory,
        query: &ListQuery<'_>,
        bound: &[u8],
        wanted: usize,
    ) -> Result<(), FsError> {
        let (id, mut names) = (directory.inode.attr.inode, Vec::new());
        if let Some((cursor, candidates)) = bound.strip_prefix(directory.key.as_bytes()).and_then(seek)
            && Some(&cursor) > directory.cursor.as_ref()
        {
            names.extend(candidates.into_iter().filter(|name| Some(name) > directory.cursor.as_ref()));
            directory.cursor = Some(cursor);
        }
        let (page, is_last) =
            self.names(id, directory.cursor.clone(), wanted.clamp(NAMES_MIN, DIR_ENTRIES_PER_PAGE_MAX)).await?;
        let begin = query.prefix.strip_prefix(&directory.key).unwrap_or_default().as_bytes();
        let is_past = |name: &FileName| name.as_bytes() > begin && !name.as_bytes().starts_with(begin);
        directory.is_read = is_last || page.last().is_none_or(is_past);
        directory.cursor = page.last().cloned();
        names.extend(page);
        names.retain(|name| name.as_bytes().starts_with(begin));
        debug_assert!(directory.ahead.is_empty(), "names are read when all earlier ones are used");
        directory.ahead.reserve(names.len());
        for (name, inode) in self.inodes(id, names).await? {
            let is_old = |time| is_older(time, self.config.upload_expiry);
            if time_of_draft(&name).is_some_and(is_old) && is_old(inode.attr.mtime) && !self.caller.is_frozen(id) {
                remove_abandoned(&self.caller, id, &name).await.ok();
            }
            let Ok(name) = str::from_utf8(name.as_bytes()) else { continue };
            let key = [&*directory.key, name, if inode.is_directory() { "/" } else { "" }].concat();
            if (inode.is_file() || inode.is_directory()) && !name.starts_with(HIDDEN) && key.len() <= KEY_BYTES_MAX {
                directory.ahead.push_back((key, inode));
            }
        }
        self.remove_empty_prefixes(&mut directory.ahead, query).await
    }

    /// Leaves out each directory that would be a common prefix of no key.
    async fn remove_empty_prefixes(
        &self,
        entries: &mut VecDeque<(String, ObjectInode)>,
        query: &ListQuery<'_>,
    ) -> Result<(), FsError> {
        let is_prefix = |(key, inode): &(String, ObjectInode)| inode.is_directory() && query.roll_up(key).is_some();
        let mut searches = Vec::new();
        for entry in entries.iter() {
            if is_prefix(entry) {
                searches.push(Box::pin(self.holds_object(&entry.1)));
            }
        }
        let found: Vec<bool> = stream::iter(searches).buffered(SEARCHES_MAX).boxed().try_collect().await?;
        let mut found = found.into_iter();
        entries.retain(|entry| !is_prefix(entry) || found.next() == Some(true));
        Ok(())
    }
}
