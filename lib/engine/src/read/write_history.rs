//! Whether changes that a client has buffered would overwrite later ones of other clients.

use std::ops::{ControlFlow, Range};

use pando_types::attr::FIRST_VERSION;
use pando_types::{InodeId, RangeSet, SessionId};

use super::inode::head;
use crate::error::{EngineError, ReadError};
use crate::keys::inode::Head;
use crate::keys::write_history::{self, WriteHistory};
use crate::keys::written_range::{self, WrittenRange};
use crate::kv::View;

/// Reading this many records in a row costs less than one search.
const RECORDS_PER_SEARCH: usize = 4;

/// Whether it is certain that no other client has changed these ranges after version `since`.
/// ENOENT.
pub fn is_unchanged_since(
    view: &impl View,
    file: InodeId,
    ranges: &RangeSet,
    since: u64,
    session: SessionId,
) -> Result<bool, ReadError> {
    let head = head(view, file)?;
    Ok(has_same_content(&head, since) || history_spares(view, file, ranges, since..head.version, session)?)
}

/// Whether the history has all changes between two versions, and only `session` has made those of
/// these ranges.
pub(crate) fn history_spares(
    view: &impl View,
    file: InodeId,
    ranges: &RangeSet,
    versions: Range<u64>,
    session: SessionId,
) -> Result<bool, EngineError> {
    if write_history(view, file)?.is_none_or(|history| history.first > versions.start || history.last != versions.end) {
        return Ok(false);
    }
    Ok(!has_recorded_change(view, file, ranges, versions.start, session)?)
}

/// Whether the history shows that another session has changed these ranges after version `since`.
pub fn has_recorded_change(
    view: &impl View,
    file: InodeId,
    ranges: &RangeSet,
    since: u64,
    session: SessionId,
) -> Result<bool, EngineError> {
    let written = written_ranges_in(view, file, ranges)?;
    Ok(written.iter().any(|range| range.version > since && range.session != session))
}

pub(crate) fn write_history(view: &impl View, file: InodeId) -> Result<Option<WriteHistory>, EngineError> {
    Ok(view.get(&write_history::key(file))?.map(|value| WriteHistory::decode(&value)).transpose()?)
}

/// Up to `limit` written ranges that overlap `bytes`, not clipped.
pub(crate) fn written_ranges(
    view: &impl View,
    file: InodeId,
    bytes: Range<u64>,
    limit: usize,
) -> Result<Vec<WrittenRange>, EngineError> {
    let mut found = Vec::new();
    view.scan(&written_range::key(file, bytes.start), &written_range::key(file, u64::MAX), &mut |_, value| {
        let range = WrittenRange::decode(value);
        if found.len() == limit || range.as_ref().is_ok_and(|range| range.start >= bytes.end) {
            return ControlFlow::Break(());
        }
        found.push(range);
        ControlFlow::Continue(())
    })?;
    Ok(found.into_iter().collect::<Result<_, _>>()?)
}

/// The written ranges that overlap any of `wanted`, in order and not clipped.
///
/// A search steps over all deleted records up to the next live one, and a truncation leaves many.
/// So no keys are searched twice, and none in the range of a truncation, which has the last key.
pub(crate) fn written_ranges_in(
    view: &impl View,
    file: InodeId,
    wanted: &RangeSet,
) -> Result<Vec<WrittenRange>, EngineError> {
    let is_wanted = |range: &WrittenRange| wanted.overlaps(range.start, range.end);
    let next_wanted = |at: u64| wanted.within(at, u64::MAX).next().map(|(start, _)| start.max(at));
    let cut =
        view.get(&written_range::key(file, u64::MAX - 1))?.map(|value| WrittenRange::decode(&value)).transpose()?;
    let end = written_range::key(file, cut.map_or(u64::MAX, |cut| cut.start));
    let mut found = Vec::new();
    let mut next_search = wanted.first();
    while let Some(from) = next_search.take() {
        let mut unwanted = 0;
        view.scan(&written_range::key(file, from), &end, &mut |_, value| {
            let range = match WrittenRange::decode(value) {
                Ok(range) => range,
                Err(error) => {
                    found.push(Err(error));
                    return ControlFlow::Break(());
                }
            };
            if is_wanted(&range) {
                found.push(Ok(range));
                unwanted = 0;
            } else {
                unwanted += 1;
            }
            let next = next_wanted(range.end);
            if next.is_some() && unwanted < RECORDS_PER_SEARCH {
                return ControlFlow::Continue(());
            }
            next_search = next;
            ControlFlow::Break(())
        })?;
    }
    found.extend(cut.filter(is_wanted).map(Ok));
    Ok(found.into_iter().collect::<Result<_, _>>()?)
}

/// The version of a new file also rises when damage is reported.
pub(crate) fn has_same_content(head: &Head, version: u64) -> bool {
    head.version == version || version == FIRST_VERSION && head.version == FIRST_VERSION + 1 && head.size == 0
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::kv::mem::{MemKv, MemView};
    use crate::kv::{Batch, Kv, KvError, Record, ScanVisitor};

    const FILE: InodeId = InodeId(7);

    /// Records the end of each search that covers any key.
    struct SearchLog(MemView, RefCell<Vec<Vec<u8>>>);

    impl View for SearchLog {
        fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
            self.0.get(key)
        }

        fn multi_get(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Vec<u8>>>, KvError> {
            self.0.multi_get(keys)
        }

        fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), KvError> {
            if from < to {
                self.1.borrow_mut().push(to.to_vec());
            }
            self.0.scan(from, to, visit)
        }

        fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Record>, KvError> {
            self.0.last(from, to)
        }
    }

    fn history(ranges: impl IntoIterator<Item = (u64, u64)>) -> SearchLog {
        let kv = MemKv::new();
        let mut batch = Batch::default();
        for (start, end) in ranges {
            let range = WrittenRange { start, end, version: 2, session: SessionId(1) };
            batch.put(range.key(FILE), range.encode());
        }
        kv.write(batch).unwrap();
        SearchLog(kv.view(), RefCell::default())
    }

    fn rows(stride: u64, length: u64) -> impl Iterator<Item = (u64, u64)> {
        (0..1000 / stride).map(move |row| (row * stride, row * stride + length))
    }

    #[test]
    fn one_pass_finds_what_a_search_for_each_range_finds() {
        let shapes = [(1, 1), (3, 2), (7, 1), (40, 3), (100, 90), (999, 5)];
        for (written, wanted) in shapes.into_iter().flat_map(|written| shapes.map(|wanted| (written, wanted))) {
            for cut in [500, 2000] {
                let view = history(rows(written.0, written.1).filter(|row| row.1 <= cut).chain([(cut, u64::MAX)]));
                let wanted = RangeSet::from_iter(rows(wanted.0, wanted.1));
                let search = |(start, end)| written_ranges(&view, FILE, start..end, usize::MAX).unwrap();
                let mut expected = Vec::from_iter(wanted.iter().flat_map(search));
                expected.dedup();
                assert_eq!(written_ranges_in(&view, FILE, &wanted).unwrap(), expected);
            }
        }
    }

    #[test]
    fn scattered_ranges_search_the_keys_of_a_truncated_file_once_and_only_below_the_cut() {
        let wanted = RangeSet::from_iter(rows(4, 1));
        for (written, search_ends) in [
            (vec![(0, u64::MAX)], vec![]),
            (vec![(0, 900), (900, 901), (901, u64::MAX)], vec![written_range::key(FILE, 901)]),
        ] {
            let view = history(written.clone());
            assert_eq!(written_ranges_in(&view, FILE, &wanted).unwrap().len(), written.len());
            assert_eq!(view.1.into_inner(), search_ends);
        }
    }
}
