//! History: old versions of records for snapshots, and an index by generation for trimming.
//!
//! Key: the inode, then kind and rest of the record's key, then the last generation in which the
//! version was current (u64 BE). Value: version, bytes that live files lost by the change u64, the
//! old value.
//! Index key: that generation as id, then kind, id and rest of the record's key. Value: version.
//!
//! Names contain no NUL, and generations begin with NUL because they are below 2^56. So the
//! versions of a record are adjacent, and come before those of longer names.
//! Invariant: each history record has exactly one index record.

use pando_types::{Format, FormatVersion, Generation, SlotId};

use super::layout::Fields;
use super::{KeyKind, PREFIX_BYTES, after, prefix, split};
use crate::error::Corrupt;

const HISTORY_VERSION: &FormatVersion = Format::History.only();
const HISTORY_INDEX_VERSION: &FormatVersion = Format::HistoryIndex.only();

/// The offset of the kind in a key.
const KIND: usize = 4;
/// Greater than the first byte of any generation, and not greater than any byte of a name.
const AFTER: u8 = 1;

/// Whether records of this key's kind have history.
pub fn is_versioned(key: &[u8]) -> bool {
    let kinds = [KeyKind::Inode, KeyKind::Dentry, KeyKind::Extent, KeyKind::Xattr, KeyKind::Backlink];
    key.get(KIND).is_some_and(|byte| kinds.iter().any(|kind| *kind as u8 == *byte))
}

/// The generation of a record's last write. A truncated record counts as generation 0, so that its
/// reader sees it and reports the damage.
pub fn birth(key: &[u8], value: &[u8]) -> Generation {
    let at = match key.get(KIND) {
        Some(kind) if *kind == KeyKind::Inode as u8 => 80,
        Some(kind) if *kind == KeyKind::Dentry as u8 => 10,
        Some(kind) if *kind == KeyKind::Extent as u8 => 33,
        _ => 1,
    };
    Generation(value.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_le_bytes(*bytes)))
}

/// The key prefix of a record's old versions.
fn record_prefix(record: &[u8]) -> Vec<u8> {
    let (head, rest) = record.split_at(PREFIX_BYTES.min(record.len()));
    let mut key = head.to_vec();
    let kind = std::mem::replace(&mut key[KIND], KeyKind::History as u8);
    key.push(kind);
    key.extend_from_slice(rest);
    key
}

/// The key of the version that was current until generation `last`.
pub fn key(record: &[u8], last: Generation) -> Vec<u8> {
    [record_prefix(record), last.0.to_be_bytes().to_vec()].concat()
}

/// The key range `[from, to)` of a record's versions that ended in `generation` or later.
pub fn since(record: &[u8], generation: Generation) -> (Vec<u8>, Vec<u8>) {
    (key(record, generation), [record_prefix(record), vec![AFTER]].concat())
}

/// The key range of the history of the records in `[from, to)`, which share inode and kind.
pub fn of_range(from: &[u8], to: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let prefix = &from[..PREFIX_BYTES];
    (bound(from), if to.starts_with(prefix) { bound(to) } else { after(&record_prefix(prefix)) })
}

/// The end of the history of all records before a key. The key may be a record's key plus NUL,
/// which is the first possible key after that record.
fn bound(before: &[u8]) -> Vec<u8> {
    let mut bound = record_prefix(before);
    let fixed = match KeyKind::from_byte(before[KIND]) {
        Some(KeyKind::Extent | KeyKind::Backlink) => 8,
        _ => 0,
    };
    if before.len() > PREFIX_BYTES + fixed && before.ends_with(&[0]) {
        *bound.last_mut().expect("it was just inserted") = AFTER;
    }
    bound
}

/// Returns the record's key, and the last generation in which the version was current.
pub fn parse(key: &[u8]) -> Result<(Vec<u8>, Generation), Corrupt> {
    let (slot, _, id, rest) = split(key)?;
    let damaged = || Corrupt(format!("history key \"{}\" contains no valid record key", key.escape_ascii()));
    let (record, last) = rest.split_last_chunk().ok_or_else(damaged)?;
    let (kind, rest) = record.split_first().ok_or_else(damaged)?;
    let kind = KeyKind::from_byte(*kind).ok_or_else(damaged)?;
    Ok(([&prefix(slot, kind, id, 0), rest].concat(), Generation(u64::from_be_bytes(*last))))
}

/// The index key.
pub fn index_key(record: &[u8], last: Generation) -> Vec<u8> {
    let mut key = record[..KIND].to_vec();
    key.push(KeyKind::HistoryIndex as u8);
    key.extend_from_slice(&last.0.to_be_bytes());
    key.extend_from_slice(&record[KIND..]);
    key
}

/// The range of a slot's index keys for the generations `[from, to)`.
pub fn index_range(slot: SlotId, from: Generation, to: Generation) -> (Vec<u8>, Vec<u8>) {
    let key = |generation: Generation| prefix(slot.0, KeyKind::HistoryIndex, generation.0, 0);
    (key(from), key(to))
}

/// Like [`parse`], for an index key.
pub fn parse_index(key: &[u8]) -> Result<(Vec<u8>, Generation), Corrupt> {
    let (slot, _, last, record) = split(key)?;
    let record = [&slot.to_be_bytes(), record].concat();
    match is_versioned(&record) && record.len() >= PREFIX_BYTES {
        true => Ok((record, Generation(last))),
        false => Err(Corrupt(format!("history key \"{}\" contains no valid record key", key.escape_ascii()))),
    }
}

pub fn encode(record: &[u8], lost_bytes: u64) -> Vec<u8> {
    let mut value = Vec::with_capacity(9 + record.len());
    value.push(HISTORY_VERSION.number);
    value.extend_from_slice(&lost_bytes.to_le_bytes());
    value.extend_from_slice(record);
    value
}

/// The index value.
pub fn index_value() -> Vec<u8> {
    vec![HISTORY_INDEX_VERSION.number]
}

/// Returns the bytes that live files lost, and the old value.
pub fn decode(bytes: &[u8]) -> Result<(u64, &[u8]), Corrupt> {
    let mut fields = Fields::value(Format::History, bytes)?;
    Ok((fields.u64()?, fields.rest()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::dentry::{self, Dentry};
    use crate::keys::inode::{Head, Inode};
    use crate::keys::{backlink, extent, inode, xattr};
    use pando_types::{Extent, FileKind, FileName, InodeId, SegmentId, SessionId, Timestamp};
    use proptest::prelude::*;

    fn name(text: &str) -> FileName {
        FileName::new(text.as_bytes()).unwrap()
    }

    #[test]
    fn golden() {
        let record = dentry::key(InodeId(1), &name("ab"));
        let rest = [&b"\0\0\0\0\0\0\0\x01\x21ab"[..], &[0, 0, 0, 0, 0, 0, 0, 5]].concat();
        assert_eq!(key(&record, Generation(5)), [&[0, 0, 0, 0, 0x1e][..], &rest].concat());
        let index = [&[0, 0, 0, 0, 0x1f, 0, 0, 0, 0, 0, 0, 0, 5, 0x21][..], b"\0\0\0\0\0\0\0\x01ab"].concat();
        assert_eq!(index_key(&record, Generation(5)), index);
        assert_eq!(encode(b"v", 3), [1, 3, 0, 0, 0, 0, 0, 0, 0, b'v']);
        assert_eq!(index_value(), [1]);
    }

    #[test]
    fn birth_is_read_from_every_versioned_kind() {
        let (id, birth) = (InodeId(7), Generation(0x0102_0304));
        let head = Head::new(FileKind::File, Timestamp(-1), birth);
        let segment = SegmentId { session: SessionId(u64::MAX), sequence: u64::MAX };
        let stored = Extent { offset: 3, length: 4, segment, segment_offset: 5 };
        let records = [
            (inode::key(id), Inode { head, tail: vec![9; 30] }.encode()),
            (dentry::key(id, &name("x")), Dentry { inode: id, kind: FileKind::File, birth }.encode()),
            (extent::key(id, 3), extent::encode(&stored, birth)),
            (xattr::key(id, b"user.x"), xattr::encode(b"value", birth)),
            (backlink::key(id, id, &name("y")), backlink::encode(birth)),
        ];
        for (key, value) in records {
            assert!(is_versioned(&key));
            assert_eq!(super::birth(&key, &value), birth, "{}", key.escape_ascii());
        }
        assert!(!is_versioned(&crate::keys::orphan::key(id)) && !is_versioned(b""));
    }

    #[test]
    fn history_of_a_name_sorts_before_longer_names() {
        let [a, ab] = ["a", "ab"].map(|text| dentry::key(InodeId(1), &name(text)));
        let (from, to) = since(&a, Generation(2));
        let oldest = key(&ab, Generation(0));
        assert!(key(&a, Generation(1)) < from && from < key(&a, Generation(3)) && key(&a, Generation(1 << 50)) < to);
        assert!(to <= oldest);
        assert!(bound(&a) <= key(&a, Generation(0)) && bound(&[&a[..], &[0]].concat()) == to);
        let whole = extent::key(InodeId(1), 0x100);
        assert!(bound(&whole) <= key(&whole, Generation(0)), "an offset may end with a NUL");
        assert!(bound(&[&whole[..], &[0]].concat()) > key(&whole, Generation(9)));
    }

    #[test]
    fn a_range_of_records_has_a_range_of_history() {
        let names = dentry::prefix(InodeId(1));
        let (from, to) = of_range(&names, &after(&names));
        let within = |record: &[u8]| (from.clone()..to.clone()).contains(&key(record, Generation(9)));
        assert!(within(&dentry::key(InodeId(1), &name("a"))) && within(&dentry::key(InodeId(1), &name("\u{10ffff}"))));
        assert!(!within(&xattr::key(InodeId(1), b"user.a")) && !within(&inode::key(InodeId(2))));
    }

    proptest! {
        #[test]
        fn round_trip(inode: u64, text in proptest::collection::vec(48u8..=255, 1..99), last in 0u64..1 << 56, lost: u64) {
            let record = dentry::key(InodeId(inode), &FileName::new(&text).unwrap());
            let last = Generation(last);
            prop_assert_eq!(parse(&key(&record, last)).unwrap(), (record.clone(), last));
            prop_assert_eq!(parse_index(&index_key(&record, last)).unwrap(), (record.clone(), last));
            let value = encode(&text, lost);
            prop_assert_eq!(decode(&value).unwrap(), (lost, &text[..]));
        }

        #[test]
        fn any_bytes_decode_or_are_corrupt(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let _ = (parse(&bytes), parse_index(&bytes), decode(&bytes), birth(&bytes, &bytes));
        }
    }
}
