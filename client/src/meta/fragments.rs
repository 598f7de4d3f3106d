//! Fragmented directories: names are asked for in the fragment that has them, and what fragments tell is put together.
//!
//! Maps are remembered, never trusted for long: a name that has moved since is answered with a newer map. Not here: which name
//! lies where (`pando_types::fragments`). Invariants: a listing leaves nothing out that was there all the time, and shows it once:
//! the directory's own names are asked for first, since they only ever go to fragments.

use std::collections::HashMap;
use std::sync::{PoisonError, RwLock};

use futures::future::{join_all, try_join_all};
use pando_types::fragments::Cut;
use pando_types::request::{DirectoryEntry, DirectoryPage, GetAttr, InodeRef, Located, Lookup, Partial, ReadDir};
use pando_types::{Attr, Command, FileName, Fragments, FsError, InodeId, Reply, SlotId};

use super::Meta;

/// Maps remembered, at 200 bytes each; with one more, all are forgotten and told again.
const MAPS_MAX: usize = 4096;
/// Answers that a name lives elsewhere, before one gives up: a rename has two names, each of which may move once.
const MOVES_MAX: usize = 16;
/// Entries asked of each fragment beyond its even share, so that few listings end a page early for one of them.
const SLACK: u32 = 8;

/// The maps that are known.
#[derive(Default)]
pub(super) struct Maps(RwLock<HashMap<InodeId, Fragments>>);

impl Maps {
    /// Where a name of a directory is to be asked for.
    pub(super) fn home(&self, directory: InodeId, name: &FileName) -> InodeId {
        let maps = self.0.read().unwrap_or_else(PoisonError::into_inner);
        maps.get(&directory).map_or(directory, |map| map.home(directory, name))
    }

    /// Whether a directory has a map.
    pub(super) fn has(&self, directory: InodeId) -> bool {
        self.0.read().unwrap_or_else(PoisonError::into_inner).contains_key(&directory)
    }

    /// The map of a directory that has no names of its own any more.
    pub(super) fn complete(&self, directory: InodeId) -> Option<Fragments> {
        let maps = self.0.read().unwrap_or_else(PoisonError::into_inner);
        maps.get(&directory).filter(|map| map.moved == Cut::End).cloned()
    }

    /// Remembers a map, unless a newer one is known.
    pub(super) fn learn(&self, directory: InodeId, map: Fragments) {
        let mut maps = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if maps.get(&directory).is_some_and(|known| known.moved >= map.moved) {
            return;
        }
        if maps.len() >= MAPS_MAX {
            maps.clear();
        }
        maps.insert(directory, map);
    }

    /// Forgets some.
    pub(super) fn forget(&self, is_meant: impl Fn(InodeId) -> bool) {
        let mut maps = self.0.write().unwrap_or_else(PoisonError::into_inner);
        maps.retain(|directory, _| !is_meant(*directory));
    }

    /// Has a change of names name their homes; the slot that it is sent to.
    fn direct(&self, command: &mut Command) -> SlotId {
        command.route_to_fragments(|directory, name| self.home(directory, name));
        command.facts().home.first().map_or(SlotId(0), |inode| inode.slot())
    }
}

impl Meta {
    /// Carries out a change of names where they live.
    pub(super) async fn change_names(&self, command: Command) -> Result<Reply, FsError> {
        for _ in 0..MOVES_MAX {
            let mut sent = command.clone();
            let slot = self.0.maps.direct(&mut sent);
            match self.change(slot, sent).await? {
                Reply::Fragmented(directory, map) => self.0.maps.learn(directory, map),
                reply => return Ok(reply),
            }
        }
        Err(FsError::unavailable("a name moved again and again while it was changed"))
    }

    /// What a name means: an answer to a lookup.
    pub(super) async fn look_up(&self, parent: InodeId, name: &FileName) -> Result<InodeRef, FsError> {
        for _ in 0..MOVES_MAX {
            let home = self.0.maps.home(parent, name);
            match self.query(home, Lookup { name: name.clone() }).await? {
                Located::Fragmented(map) => self.0.maps.learn(parent, map),
                Located::Inode(found) => return Ok(found),
            }
        }
        Err(FsError::unavailable("a name moved again and again while it was looked up"))
    }

    /// The attributes of a fragmented directory: entries and subdirectories added up, and the newest times.
    pub(super) async fn sum(&self, directory: InodeId, map: Fragments, own: Attr) -> Result<Attr, FsError> {
        let mut sum = own;
        let parts = map.parts.clone();
        self.0.maps.learn(directory, map);
        let asked = parts.iter().map(|part| self.query(*part, GetAttr));
        for part in join_all(asked).await {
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

    /// A page of a directory, wherever its names are.
    pub(super) async fn page(
        &self,
        inode: InodeId,
        after: Option<FileName>,
        plus: bool,
        limit: u32,
    ) -> Result<DirectoryPage, FsError> {
        if let Some(map) = self.0.maps.complete(inode) {
            return self.merged(map, None, after.as_ref(), plus, limit).await;
        }
        let Partial { own, fragments } = self.query(inode, ReadDir { after: after.clone(), plus, limit }).await?;
        let Some(map) = fragments else { return Ok(own) };
        self.0.maps.learn(inode, map.clone());
        self.merged(map, Some(own), after.as_ref(), plus, limit).await
    }

    /// A page of a fragmented directory, which has told its own part of it, if it has one.
    async fn merged(
        &self,
        map: Fragments,
        own: Option<DirectoryPage>,
        after: Option<&FileName>,
        plus: bool,
        limit: u32,
    ) -> Result<DirectoryPage, FsError> {
        let share = limit.div_ceil(map.parts.len().max(1) as u32);
        let share = (share + share / 4 + SLACK).min(limit);
        let asked = map.parts.into_iter().map(|inode| async move {
            self.query(inode, ReadDir { after: after.cloned(), plus, limit: share }).await.map(|page| page.own)
        });
        let parts = try_join_all(asked).await?;
        Ok(merge(own.into_iter().chain(parts).collect(), limit as usize))
    }
}

/// The names of all pages, in order, up to where each of them reaches. Of two entries with one name the later page's counts:
/// it was asked for later.
fn merge(pages: Vec<DirectoryPage>, limit: usize) -> DirectoryPage {
    let unfinished = pages.iter().filter(|page| !page.end).filter_map(|page| page.entries.last());
    let reach = unfinished.map(|last| last.name.clone()).min();
    let mut end = reach.is_none();
    let mut entries: Vec<DirectoryEntry> = pages.into_iter().rev().flat_map(|page| page.entries).collect();
    entries.retain(|entry| reach.as_ref().is_none_or(|reach| entry.name <= *reach));
    // Stable: what is equal stays in the order of the pages, the latest first.
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    entries.dedup_by(|later, first| later.name == first.name);
    if entries.len() > limit {
        entries.truncate(limit);
        end = false;
    }
    DirectoryPage { entries, end }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::FileKind;

    fn name(text: &str) -> FileName {
        FileName::new(text.as_bytes()).unwrap()
    }

    fn page(names: &str, inode: u64, end: bool) -> DirectoryPage {
        let entry = |text| DirectoryEntry {
            name: name(text),
            inode: InodeId(inode),
            kind: FileKind::File,
            attr: None,
            is_plain: false,
        };
        DirectoryPage { entries: names.split_whitespace().map(entry).collect(), end }
    }

    fn merged(pages: Vec<DirectoryPage>, limit: usize) -> (String, bool) {
        let page = merge(pages, limit);
        let names: Vec<String> = page.entries.iter().map(|entry| format!("{}{}", entry.name, entry.inode)).collect();
        (names.join(" "), page.end)
    }

    #[test]
    fn pages_are_merged_up_to_where_all_of_them_reach() {
        let pages = vec![page("b f", 1, true), page("a d", 2, false), page("c e g", 3, false)];
        assert_eq!(merged(pages, 9), ("a2 b1 c3 d2".into(), false));
        assert_eq!(merged(vec![page("b", 1, true), page("a", 2, true)], 9), ("a2 b1".into(), true));
        assert_eq!(merged(vec![page("b", 1, true), page("a", 2, true)], 1), ("a2".into(), false));
        assert_eq!(merged(vec![page("", 1, true)], 9), (String::new(), true));
    }

    #[test]
    fn a_name_that_is_being_copied_is_shown_once() {
        assert_eq!(merged(vec![page("a b", 1, true), page("b", 2, true)], 9), ("a1 b2".into(), true));
    }

    #[test]
    fn an_old_map_never_replaces_a_newer_one() {
        let maps = Maps::default();
        let map = |moved| Fragments { parts: vec![InodeId(9)], moved };
        assert_eq!(maps.home(InodeId(1), &name("a")), InodeId(1));
        maps.learn(InodeId(1), map(Cut::After(name("m"))));
        maps.learn(InodeId(1), map(Cut::Start));
        assert_eq!(maps.home(InodeId(1), &name("a")), InodeId(9));
        assert_eq!(maps.home(InodeId(1), &name("z")), InodeId(1));
        let mut rmdir = Command::Rmdir { parent: InodeId(1), name: name("b") };
        maps.direct(&mut rmdir);
        assert_eq!(rmdir, Command::Rmdir { parent: InodeId(9), name: name("b") });
    }
}
