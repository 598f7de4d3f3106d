//! The cached maps of fragmented directories, and the merging of their fragments' pages.
//!
//! A cached map may be outdated: a request for a name that has moved is answered with a newer map.
//! Not here: which fragment a name belongs to (`pando_types::fragments`).

use std::collections::HashMap;

use pando_types::fragments::Cut;
use pando_types::request::{DirectoryEntry, DirectoryPage};
use pando_types::{Command, FileName, Fragments, InodeId, SlotId};
use parking_lot::RwLock;

/// The most cached maps, at 200 bytes each. A full cache is cleared.
const MAPS_MAX: usize = 4096;

/// The cached fragment maps, by directory.
#[derive(Default)]
pub(crate) struct FragmentMaps(RwLock<HashMap<InodeId, Fragments>>);

impl FragmentMaps {
    /// The fragment that holds a name, or the directory itself.
    pub(crate) fn home(&self, directory: InodeId, name: &FileName) -> InodeId {
        let maps = self.0.read();
        maps.get(&directory).map_or(directory, |map| map.home(directory, name))
    }

    /// Whether a directory has a map.
    pub(crate) fn has(&self, directory: InodeId) -> bool {
        self.0.read().contains_key(&directory)
    }

    /// The map of a directory whose names have all moved to fragments.
    pub(crate) fn complete(&self, directory: InodeId) -> Option<Fragments> {
        let maps = self.0.read();
        maps.get(&directory).filter(|map| map.moved == Cut::End).cloned()
    }

    /// Caches a map, unless a newer one is cached. One without fragments ends the cached map.
    pub(crate) fn update(&self, directory: InodeId, map: Fragments) {
        let mut maps = self.0.write();
        if map.parts.is_empty() {
            maps.remove(&directory);
            return;
        }
        if maps.get(&directory).is_some_and(|known| known.parts == map.parts && known.moved >= map.moved) {
            return;
        }
        if maps.len() >= MAPS_MAX {
            maps.clear();
        }
        maps.insert(directory, map);
    }

    pub(crate) fn remove(&self, directory: InodeId) {
        if self.has(directory) {
            self.0.write().remove(&directory);
        }
    }

    /// Removes the maps of the matching directories.
    pub(crate) fn remove_matching(&self, matches: impl Fn(InodeId) -> bool) {
        let mut maps = self.0.write();
        maps.retain(|directory, _| !matches(*directory));
    }

    /// Replaces a command's parent directories by their fragments. Returns the slot to send it to,
    /// and those directories, each with its fragment.
    pub(crate) fn route(&self, command: &mut Command) -> (SlotId, Vec<(InodeId, InodeId)>) {
        let mut used = Vec::new();
        command.route_to_fragments(|directory, name| {
            let home = self.home(directory, name);
            used.extend((home != directory).then_some((directory, home)));
            home
        });
        (command.facts().home.first().map_or(SlotId(0), |inode| inode.slot()), used)
    }
}

/// Merges pages in name order, up to the lowest last name of an unfinished page. If a name is in
/// two pages, the later page wins, because it was requested later.
pub(crate) fn merge(pages: Vec<DirectoryPage>, limit: usize) -> DirectoryPage {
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
    fn merge_stops_at_the_shortest_unfinished_page() {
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
        let maps = FragmentMaps::default();
        let map = |moved| Fragments { parts: vec![InodeId(9)], moved };
        assert_eq!(maps.home(InodeId(1), &name("a")), InodeId(1));
        maps.update(InodeId(1), map(Cut::After(name("m"))));
        maps.update(InodeId(1), map(Cut::Start));
        assert_eq!(maps.home(InodeId(1), &name("a")), InodeId(9));
        assert_eq!(maps.home(InodeId(1), &name("z")), InodeId(1));
        let mut rmdir = Command::Rmdir { parent: InodeId(1), name: name("b") };
        maps.route(&mut rmdir);
        assert_eq!(rmdir, Command::Rmdir { parent: InodeId(9), name: name("b") });
    }
}
