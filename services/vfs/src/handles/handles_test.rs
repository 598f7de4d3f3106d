//! Listings of directories that change while they are read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;

use super::*;
use crate::inodes::tests::file_attr;

/// A directory in memory: the size of each file, by name.
#[derive(Default)]
struct FakeDirectory(parking_lot::Mutex<BTreeMap<Vec<u8>, u64>>);

impl FakeDirectory {
    fn add_file(&self, name: &str) {
        self.set_size(name, 0);
    }

    fn remove_file(&self, name: &str) {
        self.0.lock().remove(name.as_bytes());
    }

    fn set_size(&self, name: &str, size: u64) {
        self.0.lock().insert(name.into(), size);
    }
}

impl PageSource for FakeDirectory {
    async fn page(
        &self,
        _: InodeId,
        after: Option<FileName>,
        plus: bool,
        limit: u32,
    ) -> Result<DirectoryPage, FsError> {
        let files = self.0.lock();
        let from = after.map_or(Bound::Unbounded, |name| Bound::Excluded(name.as_bytes().to_vec()));
        let mut rest = files.range((from, Bound::Unbounded));
        let entry = |(name, size): (&Vec<u8>, &u64)| {
            let (name, attr) = (FileName::new(name).unwrap(), Attr { size: *size, ..file_attr(7) });
            DirectoryEntry { name, inode: attr.inode, kind: attr.kind, attr: plus.then_some(attr), is_plain: true }
        };
        let entries = rest.by_ref().take(limit as usize).map(entry).collect();
        Ok(DirectoryPage { entries, end: rest.next().is_none() })
    }
}

/// Reads like the kernel: it fills a buffer, then continues after the last entry.
struct Reader {
    listing: OpenDirectory,
    offset: u64,
    buffer: usize,
    plus: bool,
}

impl Reader {
    fn new(buffer: usize, plus: bool) -> Reader {
        Reader { listing: OpenDirectory::new(InodeId::ROOT), offset: 0, buffer, plus }
    }

    /// Makes one request. Returns each name with the offset after it.
    async fn step(&mut self, directory: &FakeDirectory) -> Vec<(String, u64)> {
        let mut entries = Vec::new();
        let (capacity, plus) = (self.buffer, self.plus);
        let mut emit = |e: ListedEntry<'_>| {
            if entries.len() == capacity {
                return true;
            }
            let name = String::from_utf8(e.name.to_vec()).unwrap();
            assert_eq!(e.attr.is_some(), plus && !name.starts_with('.'), "{name}");
            entries.push((name, e.next));
            false
        };
        self.listing.read(directory, self.offset, self.plus, [InodeId::ROOT; 2], &mut emit).await.unwrap();
        if let Some((_, next)) = entries.last() {
            self.offset = *next;
        }
        entries
    }

    async fn rest(&mut self, directory: &FakeDirectory) -> Vec<String> {
        let mut all = Vec::new();
        loop {
            let entries = self.step(directory).await;
            if entries.is_empty() {
                return all;
            }
            all.extend(entries.into_iter().map(|(name, _)| name));
        }
    }
}

fn name(n: usize) -> String {
    format!("f{n:06}")
}

fn filled(count: usize) -> FakeDirectory {
    let directory = FakeDirectory::default();
    (0..count).for_each(|n| directory.add_file(&name(n)));
    directory
}

#[tokio::test]
async fn listing_has_every_name_once_at_any_buffer_size() {
    for (count, buffer) in [(0, 3), (1, 1), (5, 2), (3000, 7), (3000, 100_000), (2 * DIR_ENTRIES_PER_PAGE_MAX, 50)] {
        for plus in [false, true] {
            let names = Reader::new(buffer, plus).rest(&filled(count)).await;
            let expected = [".".to_owned(), "..".to_owned()].into_iter().chain((0..count).map(name));
            assert_eq!(names, expected.collect::<Vec<_>>(), "{count} names, {buffer} at once");
        }
    }
}

#[tokio::test]
async fn unchanged_names_are_listed_once_while_the_directory_changes() {
    let directory = filled(5000);
    let mut reader = Reader::new(37, false);
    let mut names = Vec::new();
    for round in 0.. {
        let entries = reader.step(&directory).await;
        if entries.is_empty() {
            break;
        }
        // Remove the names just read and every third name. Add names before and after the cursor.
        for (listed, _) in &entries {
            directory.remove_file(listed);
        }
        directory.remove_file(&name(3 * round));
        directory.add_file(&format!("a{round}"));
        directory.add_file(&format!("f{:06}-new", 4999 - round));
        names.extend(entries.into_iter().map(|(n, _)| n));
    }
    let once: BTreeSet<&String> = names.iter().collect();
    assert_eq!(once.len(), names.len(), "no name twice");
    let untouched = (0..5000).filter(|n| n % 3 != 0).map(name);
    for n in untouched {
        assert!(once.contains(&n), "{n} existed during the whole listing");
    }
}

#[tokio::test]
async fn seekdir_continues_after_the_entry_with_that_offset() {
    let directory = filled(4000);
    let mut reader = Reader::new(100, false);
    let mut after = Vec::new();
    loop {
        let entries = reader.step(&directory).await;
        if entries.is_empty() {
            break;
        }
        after.extend(entries);
    }
    for at in [0, 1, 2, 500, 1023, 1024, 1025, 3000, 3999, 77] {
        reader.offset = after[at].1;
        let expected = after.get(at + 1).map(|(n, _)| n.clone());
        assert_eq!(reader.step(&directory).await.first().map(|(n, _)| n.clone()), expected, "after entry {at}");
    }
    // A seek within the current page is exact, even after earlier names are removed.
    reader.offset = after[3000].1;
    let entries = reader.step(&directory).await;
    directory.remove_file(&entries[10].0);
    directory.remove_file(&name(0));
    reader.offset = entries[20].1;
    assert_eq!(reader.step(&directory).await[0].0, entries[21].0);
}

#[tokio::test]
async fn offsets_from_before_and_after_a_second_reading_are_all_exact() {
    for plus in [false, true] {
        let directory = filled(3000);
        let mut reader = Reader::new(100, plus);
        let first = reader.step(&directory).await;
        reader.rest(&directory).await;
        directory.remove_file(&first[15].0);
        reader.offset = first[10].1;
        let second = reader.step(&directory).await;
        assert_eq!(reader.rest(&directory).await.len(), 3000 - 110);
        for entries in [&second, &first, &second] {
            reader.offset = entries[20].1;
            assert_eq!(reader.step(&directory).await[0].0, entries[21].0);
            reader.rest(&directory).await;
        }
    }
}

#[tokio::test]
async fn seekdir_into_an_earlier_page_is_exact_after_a_change() {
    for plus in [false, true] {
        let directory = filled(3000);
        let mut reader = Reader::new(100, plus);
        let entries = reader.step(&directory).await;
        reader.rest(&directory).await;
        directory.remove_file(&name(3));
        reader.offset = entries[20].1;
        assert_eq!(reader.step(&directory).await[0].0, entries[21].0);
    }
}

#[tokio::test]
async fn rewinddir_shows_the_current_names() {
    let directory = filled(3);
    let mut reader = Reader::new(100, false);
    assert_eq!(reader.rest(&directory).await.len(), 5);
    directory.add_file("added");
    directory.remove_file(&name(1));
    reader.offset = 0;
    assert_eq!(reader.rest(&directory).await, [".", "..", "added", "f000000", "f000002"]);
}

#[tokio::test]
async fn listed_attributes_are_fetched_again_for_each_request() {
    let directory = filled(10);
    let mut reader = Reader::new(5, true);
    reader.step(&directory).await;
    directory.set_size(&name(4), 99);
    let mut sizes = Vec::new();
    let mut emit = |e: ListedEntry<'_>| {
        sizes.push(e.attr.map(|a| a.size));
        false
    };
    reader.listing.read(&directory, reader.offset, true, [InodeId::ROOT; 2], &mut emit).await.unwrap();
    assert_eq!(sizes[..2], [Some(0), Some(99)]);
}

#[tokio::test]
async fn marks_are_bounded() {
    let directory = filled(20_000);
    let mut reader = Reader::new(8, true);
    reader.rest(&directory).await;
    assert!(reader.listing.marks.len() <= MARKS_MAX);
    assert_eq!(reader.listing.marks[0].index, 0);
    reader.offset = 15_000 + DOTS;
    assert_eq!(reader.step(&directory).await[0].0, name(15_000));
}
