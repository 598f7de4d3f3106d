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

/// The most cached maps, at 200 bytes each. A full cache is cleared.
const MAPS_MAX: usize = 4096;
/// The most attempts while a name keeps moving to a fragment. Each name normally moves only once.
const MOVES_MAX: usize = 16;
/// Entries requested from each fragment beyond its even share, so that few pages end early.
const SLACK: u32 = 8;

/// The cached fragment maps, by directory.
#[derive(Default)]
pub(super) struct Maps(RwLock<HashMap<InodeId, Fragments>>);

impl Maps {
    /// The fragment that holds a name, or the directory itself.
    pub(super) fn home(&self, directory: InodeId, name: &FileName) -> InodeId {
        let maps = self.0.read().unwrap_or_else(PoisonError::into_inner);
        maps.get(&directory).map_or(directory, |map| map.home(directory, name))
    }

    /// Whether a directory has a map.
    pub(super) fn has(&self, directory: InodeId) -> bool {
        self.0.read().unwrap_or_else(PoisonError::into_inner).contains_key(&directory)
    }

    /// The map of a directory whose names have all moved to fragments.
    pub(super) fn complete(&self, directory: InodeId) -> Option<Fragments> {
        let maps = self.0.read().unwrap_or_else(PoisonError::into_inner);
        maps.get(&directory).filter(|map| map.moved == Cut::End).cloned()
    }

    /// Caches a map, unless a newer one is cached.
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

    /// Removes the maps of the matching directories.
    pub(super) fn forget(&self, is_meant: impl Fn(InodeId) -> bool) {
        let mut maps = self.0.write().unwrap_or_else(PoisonError::into_inner);
        maps.retain(|directory, _| !is_meant(*directory));
    }

    /// Replaces a command's parent directories by their fragments. Returns the slot to send it to.
    fn direct(&self, command: &mut Command) -> SlotId {
        command.route_to_fragments(|directory, name| self.home(directory, name));
        command.facts().home.first().map_or(SlotId(0), |inode| inode.slot())
    }
}

impl Meta {
    /// Sends a change of names to the fragments that hold them.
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

    /// Looks a name up in the fragment that holds it.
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

    /// The attributes of a fragmented directory: the sums of entries and subdirectories, and the
    /// newest times.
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

    /// A page of a directory, fragmented or not.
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

    /// Lists all fragments and merges their pages with `own`, the page of the directory itself.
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

/// Merges pages in name order, up to the lowest last name of an unfinished page. If a name is in
/// two pages, the later page wins, because it was requested later.
fn merge(pages: Vec<DirectoryPage>, limit: usize) -> DirectoryPage {
    let unfinished = pages.iter().filter(|page| !page.end).filter_map(|page| page.entries.last());
    let reach = unfinished.map(|last| last.name.clone()).min();
    let mut end = reach.is_none();
    let mut entries: Vec<DirectoryEntry> = pages.into_iter().rev().flat_map(|page| page.entries).collect();
    entries.retain(|entry| reach.as_ref().is_none_or(|reach| entry.name <= *reach));
    // The sort is stable, so the entry of the latest page stays first among equal names.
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
