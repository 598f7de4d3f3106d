//! A view of a shard's files at the end of an earlier generation. Every read works on it.
//!
//! It shows the live record if that was written by then, and otherwise the version in history that
//! was current then. Totals, sessions and segments have no history.
//! Invariant: a name that was created again does not hide its earlier version.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use pando_types::Generation;

use crate::keys::history;
use crate::kv::{KvError, Record, ScanVisitor, View};

/// Records that are merged at a time.
const PAGE_RECORDS: usize = 256;

/// Records by key, and the start of the next page.
type Page = (BTreeMap<Vec<u8>, Vec<u8>>, Option<Vec<u8>>);

/// Combines the live records of a view with their history.
pub struct SnapshotView<'v, V: View> {
    view: &'v V,
    generation: Generation,
}

impl<'v, V: View> SnapshotView<'v, V> {
    /// The caller must check that the generation has ended in this shard; otherwise results change.
    pub fn new(view: &'v V, generation: Generation) -> SnapshotView<'v, V> {
        SnapshotView { view, generation }
    }

    /// Whether a version was written in the snapshot's generation or earlier.
    fn is_old(&self, key: &[u8], value: &[u8]) -> bool {
        history::birth(key, value) <= self.generation
    }

    /// The snapshot's version of a record, from history.
    fn earlier(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        let (from, to) = history::since(key, self.generation);
        let mut found = None;
        self.view.scan(&from, &to, &mut |_, value| {
            found = Some(old_value(value));
            ControlFlow::Break(())
        })?;
        Ok(found.filter(|value| self.is_old(key, value)))
    }

    /// The first records of a range.
    fn page(&self, from: &[u8], to: &[u8]) -> Result<Page, KvError> {
        let (mut records, mut end, mut passed) = (BTreeMap::new(), None, 0);
        self.view.scan(from, to, &mut |key, value| {
            if self.is_old(key, value) {
                records.insert(key.to_vec(), value.to_vec());
            }
            passed += 1;
            end = (passed == PAGE_RECORDS).then(|| first_after(key));
            if end.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        let (mut known, mut found) = (Vec::new(), 0);
        let (first, last) = history::of_range(from, end.as_deref().unwrap_or(to));
        self.view.scan(&first, &last, &mut |key, value| {
            let Ok((record, last)) = history::parse(key) else { return ControlFlow::Continue(()) };
            if last < self.generation || record == known {
                return ControlFlow::Continue(());
            }
            let value = old_value(value);
            if self.is_old(&record, &value) {
                records.insert(record.clone(), value);
                found += 1;
            }
            if found == PAGE_RECORDS {
                end = Some(first_after(&record));
                return ControlFlow::Break(());
            }
            known = record;
            ControlFlow::Continue(())
        })?;
        if let Some(end) = &end {
            drop(records.split_off(end));
        }
        Ok((records, end))
    }
}

/// The old value in a history record. A damaged record is returned whole, so that its reader
/// reports the damage.
fn old_value(value: &[u8]) -> Vec<u8> {
    history::decode(value).map_or_else(|_| value.to_vec(), |(_, old_value)| old_value.to_vec())
}

fn first_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

impl<V: View> View for SnapshotView<'_, V> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        match self.view.get(key)? {
            live if !history::is_versioned(key) => Ok(live),
            Some(value) if self.is_old(key, &value) => Ok(Some(value)),
            _ => self.earlier(key),
        }
    }

    fn multi_get(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Vec<u8>>>, KvError> {
        let live = self.view.multi_get(keys)?;
        let then = |(key, live): (&Vec<u8>, Option<Vec<u8>>)| match live {
            live if !history::is_versioned(key) => Ok(live),
            Some(value) if self.is_old(key, &value) => Ok(Some(value)),
            _ => self.earlier(key),
        };
        keys.iter().zip(live).map(then).collect()
    }

    /// The range must be within one inode and kind.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), KvError> {
        if !history::is_versioned(from) {
            return self.view.scan(from, to, visit);
        }
        let mut from = from.to_vec();
        loop {
            let (records, end) = self.page(&from, to)?;
            if records.iter().any(|(key, value)| visit(key, value).is_break()) {
                return Ok(());
            }
            match end {
                Some(end) => from = end,
                None => return Ok(()),
            }
        }
    }

    /// The range must be within one inode and kind.
    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Record>, KvError> {
        if !history::is_versioned(from) {
            return self.view.last(from, to);
        }
        let mut to = to.to_vec();
        loop {
            let live = self.view.last(from, &to)?.map(|(key, _)| key);
            let (first, last) = history::of_range(from, &to);
            let past = self.view.last(&first, &last)?;
            let past = past.and_then(|(key, _)| history::parse(&key).ok()).map(|(record, _)| record);
            let Some(key) = live.max(past) else { return Ok(None) };
            match self.get(&key)? {
                Some(value) => return Ok(Some((key, value))),
                None => to = key,
            }
        }
    }
}
