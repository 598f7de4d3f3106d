//! Pages of all names, and sums of all inodes, in key order.
//!
//! Invariants: the work for a page is bounded. A page covers only slots that the shard owns. A
//! cursor has a name only if the caller may see it.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::ControlFlow::{Break, Continue};

use pando_types::limits::{SCAN_PAGE_BYTES_MAX, SCAN_RECORDS_PER_PAGE_MAX};
use pando_types::note::Note;
use pando_types::request::{InodeRow, InodeSum, NameRow, ScanCursor, ScanNames, ScanPage, SumInodes, SumKey};
use pando_types::{Errno, FileKind, InodeId, ProjectId, SlotId};

use super::admin::each_slot_of;
use super::inode::head;
use crate::error::{Corrupt, ReadError};
use crate::keys::dentry::{self, Dentry};
use crate::keys::inode::{self, HAS_ACCESS_ACL, Head, IS_FRAGMENT};
use crate::keys::slots::Slots;
use crate::keys::{self, KeyKind, after, backlink, extent, note, owner};
use crate::kv::View;

/// An upper bound of an encoded row without its name and note.
const ROW_BYTES: usize = 160;
/// The inodes that are read together.
const INODES_PER_READ: usize = 256;
/// Passing this many records costs about as much as one look-up.
const RUN_GAP_MAX: u64 = 12;
/// Starting to read a range costs about as much as this many look-ups.
const RUN_INODES_MIN: usize = 8;
/// Inodes without names are cheaper, so a page passes this many times more of them.
const SUM_FACTOR: usize = 8;

/// Visits the slots from the cursor on, until `visit` returns a cursor. ESTALE if the shard does
/// not own the first one.
fn visit_slots(
    view: &impl View,
    slots: &Slots,
    cursor: &ScanCursor,
    mut visit: impl FnMut(SlotId) -> Result<Option<ScanCursor>, ReadError>,
) -> Result<Option<ScanCursor>, ReadError> {
    let first = cursor.inode.slot();
    let run = slots.runs().iter().find(|(from, to)| (*from..=*to).contains(&first)).ok_or(Errno::ESTALE)?;
    let (last, mut next) = (run.1.min(cursor.last_slot), None);
    each_slot_of(view, &[(first, last)], |slot| {
        next = visit(slot)?;
        Ok(next.is_none())
    })?;
    let has_rest = last < cursor.last_slot && last.0 + 1 < SlotId::COUNT;
    let rest = || ScanCursor { inode: InodeId::new(SlotId(last.0 + 1), 0), after: None, ..*cursor };
    Ok(next.or_else(|| has_rest.then(rest)))
}

/// Adds up the inodes of the projects that `is_visible` accepts.
pub fn sum_inodes(
    view: &impl View,
    slots: &Slots,
    request: &SumInodes,
    is_visible: &dyn Fn(ProjectId) -> bool,
) -> Result<ScanPage<InodeSum>, ReadError> {
    let (mut sums, mut passed) = (HashMap::<SumKey, InodeSum>::new(), 0);
    let mut current: Option<InodeSum> = None;
    let mut flush = |sum: InodeSum| {
        sums.entry(sum.key).and_modify(|old| add(old, &sum)).or_insert(sum);
        sums.len() * ROW_BYTES >= SCAN_PAGE_BYTES_MAX
    };
    let next = visit_slots(view, slots, &request.cursor, |slot| {
        let (prefix, mut next) = (keys::slot_prefix(slot, KeyKind::Inode), Ok(None));
        let (from, mut is_full) = (inode::key(request.cursor.inode).max(prefix.clone()), false);
        view.scan_uncached(&from, &after(&prefix), &mut |key, value| {
            let (id, head) = match owner(key).and_then(|(id, _)| Ok((id, Head::decode(value)?.0))) {
                Ok((id, _)) if is_full || passed >= SUM_FACTOR * SCAN_RECORDS_PER_PAGE_MAX => {
                    next = Ok(Some(ScanCursor { inode: id, after: None, ..request.cursor }));
                    return Break(());
                }
                Ok(found) => found,
                Err(damage) => {
                    next = Err(damage);
                    return Break(());
                }
            };
            passed += 1;
            if head.nlink > 0 && head.flags & IS_FRAGMENT == 0 && is_visible(head.project) {
                // Neighbours mostly have the same key, which saves the look-up in the table.
                match (&mut current, sum_of(id, &head, request.by_directory)) {
                    (Some(sum), one) if sum.key == one.key => add(sum, &one),
                    (_, one) => is_full = current.replace(one).is_some_and(&mut flush),
                }
            }
            Continue(())
        })?;
        Ok(next?)
    })?;
    current.map(flush);
    Ok(ScanPage { rows: sums.into_values().collect(), next })
}

fn sum_of(id: InodeId, head: &Head, by_directory: bool) -> InodeSum {
    let (directory, size) = if head.is_dir() { (id, 0) } else { (head.parent, head.size) };
    let directory = if by_directory { directory } else { InodeId(0) };
    let key = SumKey { directory, uid: head.uid, gid: head.gid, kind: head.kind };
    InodeSum { key, inodes: 1, size, allocated: head.allocated }
}

fn add(sum: &mut InodeSum, more: &InodeSum) {
    sum.inodes += more.inodes;
    sum.size = sum.size.saturating_add(more.size);
    sum.allocated = sum.allocated.saturating_add(more.allocated);
}

/// Reads the names in the directories of the projects that `is_visible` accepts.
pub fn scan_names(
    view: &impl View,
    slots: &Slots,
    request: &ScanNames,
    is_visible: &dyn Fn(ProjectId) -> bool,
) -> Result<ScanPage<NameRow>, ReadError> {
    let mut scan = NameScan { view, slots, request, is_visible, rows: Vec::new(), bytes: 0, passed: 0 };
    if !request.incomplete.is_empty() {
        return scan.complete();
    }
    let next = visit_slots(view, slots, &request.cursor, |slot| {
        let (ScanCursor { inode, after: last, .. }, prefix) =
            (&request.cursor, keys::slot_prefix(slot, KeyKind::Dentry));
        let resumed = last.as_ref().map_or(dentry::prefix(*inode), |name| key_after(&dentry::key(*inode, name)));
        scan.slot(resumed.max(prefix.clone()), &after(&prefix))
    })?;
    Ok(ScanPage { rows: scan.rows, next })
}

/// Names contain no NUL, so this is the first possible key after a dentry's.
fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

struct NameScan<'a, V> {
    view: &'a V,
    slots: &'a Slots,
    request: &'a ScanNames,
    is_visible: &'a dyn Fn(ProjectId) -> bool,
    rows: Vec<NameRow>,
    bytes: usize,
    passed: usize,
}

impl<V: View> NameScan<'_, V> {
    /// Adds the inodes to the rows of the request. Leaves out those that are gone or not visible.
    fn complete(mut self) -> Result<ScanPage<NameRow>, ReadError> {
        let rows = &self.request.incomplete;
        if rows.len() > pando_types::limits::NOTES_PER_COMMAND_MAX {
            return Err(Errno::E2BIG.into());
        }
        if !rows.iter().all(|row| self.slots.has(row.inode.slot())) {
            return Err(Errno::ESTALE.into());
        }
        for row in rows {
            let Some(value) = self.view.get(&inode::key(row.inode))? else { continue };
            let head = Head::decode(&value)?.0;
            let found = if (self.is_visible)(head.project) { self.inode_row(row, &head)? } else { None };
            self.rows.extend(found.map(|found| NameRow { found: Some(found), ..row.clone() }));
        }
        Ok(ScanPage { rows: self.rows, next: None })
    }

    /// Reads the dentries of a range. Returns a cursor if the page is full before its end.
    fn slot(&mut self, mut from: Vec<u8>, to: &[u8]) -> Result<Option<ScanCursor>, ReadError> {
        loop {
            let (mut batch, last) = self.next_batch(&from, to)?;
            let mut directory = (InodeId(0), None);
            for row in &mut batch {
                if directory.0 != row.parent {
                    directory = (row.parent, self.visible_directory(row.parent)?);
                }
                row.parent = directory.1.unwrap_or(InodeId(0));
            }
            batch.retain(|row| row.parent != InodeId(0));
            self.add_rows(batch)?;
            let Some(last) = last else { return Ok(None) };
            let (parent, name) = dentry::parse(&last)?;
            let is_own = self.visible_directory(parent)?.is_some();
            from = if is_own { key_after(&last) } else { after(&dentry::prefix(parent)) };
            if self.bytes >= SCAN_PAGE_BYTES_MAX || self.passed >= SCAN_RECORDS_PER_PAGE_MAX {
                let (inode, after) = if is_own { (parent, Some(name)) } else { (InodeId(parent.0 + 1), None) };
                return Ok(Some(ScanCursor { inode, after, ..self.request.cursor }));
            }
        }
    }

    /// The next dentries of the wanted kind, and the last key if more may follow.
    fn next_batch(&mut self, from: &[u8], to: &[u8]) -> Result<(Vec<NameRow>, Option<Vec<u8>>), ReadError> {
        let (mut batch, mut last) = (Vec::new(), Ok::<_, Corrupt>(None));
        self.view.scan_uncached(from, to, &mut |key, value| {
            let row = Dentry::decode(value).and_then(|Dentry { inode, kind, .. }| {
                let is_wanted = (kind == FileKind::Directory) == self.request.filter.directories;
                let row = |(parent, name)| NameRow { parent, name, inode, found: None };
                is_wanted.then(|| dentry::parse(key).map(row)).transpose()
            });
            self.passed += 1;
            last = row.map(|row| {
                batch.extend(row);
                (batch.len() >= INODES_PER_READ || self.passed >= SCAN_RECORDS_PER_PAGE_MAX).then(|| key.to_vec())
            });
            if matches!(last, Ok(None)) { Continue(()) } else { Break(()) }
        })?;
        Ok((batch, last?))
    }

    /// The directory that a directory or fragment stands for, if the caller may see it.
    fn visible_directory(&self, id: InodeId) -> Result<Option<InodeId>, ReadError> {
        let head = head(self.view, id)?;
        Ok((self.is_visible)(head.project).then(|| head.directory(id)))
    }

    /// The inodes that exist, in the order of their ids. Files of a directory mostly have ids near
    /// each other, and reading their range costs far less than a look-up for each.
    fn heads(&self, mut ids: Vec<InodeId>) -> Result<Vec<(InodeId, Head)>, ReadError> {
        ids.sort_unstable();
        let (mut heads, mut apart) = (Vec::with_capacity(ids.len()), Vec::new());
        for run in ids.chunk_by(|a, b| a.slot() == b.slot() && b.0 - a.0 <= RUN_GAP_MAX) {
            if run.len() < RUN_INODES_MIN {
                apart.extend_from_slice(run);
                continue;
            }
            let (to, mut outcome) = (key_after(&inode::key(run[run.len() - 1])), Ok::<_, Corrupt>(()));
            self.view.scan_uncached(&inode::key(run[0]), &to, &mut |key, value| {
                outcome = owner(key).and_then(|(id, _)| {
                    if run.binary_search(&id).is_ok() {
                        heads.push((id, Head::decode(value)?.0));
                    }
                    Ok(())
                });
                if outcome.is_ok() { Continue(()) } else { Break(()) }
            })?;
            outcome?;
        }
        let keys: Vec<Vec<u8>> = apart.iter().map(|id| inode::key(*id)).collect();
        for (id, value) in apart.into_iter().zip(self.view.multi_get(&keys)?) {
            if let Some(value) = value {
                heads.push((id, Head::decode(&value)?.0));
            }
        }
        heads.sort_unstable_by_key(|(id, _)| *id);
        Ok(heads)
    }

    fn add_rows(&mut self, batch: Vec<NameRow>) -> Result<(), ReadError> {
        let heads = self.heads(batch.iter().map(|row| row.inode).filter(|id| self.slots.has(id.slot())).collect())?;
        for mut row in batch {
            if let Ok(at) = heads.binary_search_by_key(&row.inode, |(id, _)| *id) {
                row.found = self.inode_row(&row, &heads[at].1)?;
                if row.found.is_none() {
                    continue;
                }
            }
            let note = row.found.as_ref().and_then(|found| found.note.as_deref());
            self.bytes += ROW_BYTES + row.name.as_bytes().len() + note.map_or(0, Note::bytes);
            self.rows.push(row);
        }
        Ok(())
    }

    /// `None` if the filter excludes the inode.
    fn inode_row(&mut self, row: &NameRow, head: &Head) -> Result<Option<InodeRow>, ReadError> {
        let (attr, ScanNames { filter, notes, storage, .. }) = (head.attr(row.inode), self.request);
        if !filter.admits(&attr) {
            return Ok(None);
        }
        let stored = if *notes || filter.has_note { self.view.get(&note::key(row.inode))? } else { None };
        let mut note = stored.as_deref().map(note::decode).transpose()?;
        note.take_if(|note| matches!(note, Note::Contents { version, .. } if *version != head.version));
        if filter.has_note && note.is_none() {
            return Ok(None);
        }
        let has_several = !head.is_dir() && head.nlink > 1;
        let is_first_name = !has_several || self.view.get(&backlink::key(row.inode, row.parent, &row.name))?.is_none();
        let storage = if *storage { self.storage_of(row.inode, head)? } else { 0 };
        let (has_acl, note) = (head.flags & HAS_ACCESS_ACL != 0, note.map(Box::new));
        Ok(Some(InodeRow { attr, has_acl, is_first_name, note, storage }))
    }

    /// A hash of where the bytes are. A file with bytes in its inode, or with very many extents,
    /// counts as sharing nothing.
    fn storage_of(&mut self, id: InodeId, head: &Head) -> Result<u64, ReadError> {
        let (prefix, mut hasher) = (extent::prefix(id), DefaultHasher::new());
        let (mut bytes, mut count, mut expected) = (0, 0, None);
        self.view.scan_uncached(&prefix, &after(&prefix), &mut |key, value| {
            let Ok((_, extent, _)) = extent::decode(key, value) else { return Break(()) };
            // A copy may have an extent in several pieces.
            if expected != Some((extent.offset, extent.segment, extent.segment_offset)) {
                (extent.offset, extent.segment, extent.segment_offset).hash(&mut hasher);
            }
            expected = Some((extent.end(), extent.segment, extent.segment_offset + extent.length));
            (bytes, count) = (bytes + extent.length, count + 1);
            if count < SCAN_RECORDS_PER_PAGE_MAX { Continue(()) } else { Break(()) }
        })?;
        self.passed += count;
        Ok(if bytes > 0 && bytes == head.allocated { hasher.finish() } else { id.0 })
    }
}
