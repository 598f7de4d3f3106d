//! Chooses the one name under which a file with several hard links counts.
//!
//! It is the name that the servers count, if that is among the rows; else a fixed one of the
//! others. Invariant: the choice depends on the set of rows alone, never on their order.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use futures::stream::{self, StreamExt, TryStreamExt};
use pando_types::InodeId;

use super::{FilePages, FileRow};
use crate::error::Result;

/// Rows with links wait for the end of the others. If there are more, all are read a second time.
const HELD_ROWS_MAX: usize = 200_000;

/// The lowest rank among the names of each file.
type Ranks = HashMap<InodeId, u64>;

fn rank(row: &FileRow) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&row.directory, &row.name).hash(&mut hasher);
    u64::from(!row.is_first) << 63 | hasher.finish() >> 1
}

struct FirstPass<F> {
    read: F,
    pages: FilePages,
    ranks: Ranks,
    /// `None` once there were too many.
    held: Option<Vec<FileRow>>,
    held_max: usize,
}

/// Sets `is_first` for exactly one name of each file. In the rows of `read` it marks the name that
/// the servers count.
pub(super) fn choose_first_names(read: impl Fn() -> FilePages + Send + 'static) -> FilePages {
    choose_holding(read, HELD_ROWS_MAX)
}

fn choose_holding(read: impl Fn() -> FilePages + Send + 'static, held_max: usize) -> FilePages {
    let start = FirstPass { pages: read(), read, ranks: Ranks::new(), held: Some(Vec::new()), held_max };
    let parts = stream::try_unfold(Some(start), |pass| async move {
        let Some(mut pass) = pass else { return Result::Ok(None) };
        Ok(Some(match pass.pages.try_next().await? {
            Some(rows) => (one_page(pass.keep_linked(rows)), Some(pass)),
            None => (pass.linked(), None),
        }))
    });
    parts.try_flatten().boxed()
}

fn one_page(rows: Vec<FileRow>) -> FilePages {
    stream::iter([Ok(rows)]).boxed()
}

impl<F: Fn() -> FilePages> FirstPass<F> {
    /// Returns the other rows.
    fn keep_linked(&mut self, mut rows: Vec<FileRow>) -> Vec<FileRow> {
        for row in rows.extract_if(.., |row| row.has_links()) {
            let lowest = self.ranks.entry(row.attr.inode).or_insert(u64::MAX);
            *lowest = rank(&row).min(*lowest);
            if let Some(held) = &mut self.held {
                held.push(row);
            }
        }
        self.held.take_if(|held| held.len() > self.held_max);
        rows
    }

    fn linked(self) -> FilePages {
        let mut ranks = self.ranks;
        let mark = move |mut rows: Vec<FileRow>| {
            rows.retain(FileRow::has_links);
            for row in &mut rows {
                let is_lowest = ranks.get(&row.attr.inode) == Some(&rank(row));
                row.is_first = is_lowest && ranks.remove(&row.attr.inode).is_some();
            }
            rows
        };
        self.held.map_or_else(self.read, one_page).map_ok(mark).boxed()
    }
}

#[cfg(test)]
mod tests {
    use pando_types::{Attr, FileKind, FileName, Timestamp};

    use super::*;

    fn row((name, inode, nlink, is_first): (&str, u64, u32, bool)) -> FileRow {
        let inode = InodeId(inode);
        let time = Timestamp(0);
        let attr = Attr {
            inode,
            kind: FileKind::File,
            mode: 0,
            nlink,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 0,
            allocated: 0,
            atime: time,
            mtime: time,
            ctime: time,
            version: 0,
        };
        let name = FileName::new(name.as_bytes()).unwrap();
        FileRow { is_first, ..FileRow::plain(InodeId(1), "/".into(), name, attr) }
    }

    #[test]
    fn choice_is_the_same_in_any_order_and_with_a_second_pass() {
        let names = [("a", 2, 2, false), ("b", 2, 2, true), ("c", 3, 9, false), ("d", 3, 9, false), ("e", 4, 1, true)];
        let chosen = |turn: usize, held_max: usize| {
            let mut names = names;
            names.rotate_left(turn);
            let read = move || stream::iter(names.map(|name| Ok(vec![row(name)]))).boxed();
            let rows: Vec<FileRow> = futures::executor::block_on(choose_holding(read, held_max).try_concat()).unwrap();
            assert_eq!(rows.len(), names.len());
            let mut first: Vec<String> = rows.iter().filter(|row| row.is_first).map(FileRow::path).collect();
            first.sort();
            first.concat()
        };
        let expected = chosen(0, 100);
        assert!(["/b/c/e", "/b/d/e"].contains(&expected.as_str()), "{expected}");
        for turn in 0..names.len() {
            assert_eq!([chosen(turn, 100), chosen(turn, 1)], [expected.as_str(); 2]);
        }
    }
}
