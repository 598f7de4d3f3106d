//! Dentry: (parent, name) -> inode and its kind.
//!
//! Key: parent, name. Value: version, kind, inode, birth u64. The kind repeats the inode's, so that
//! a listing needs no inode.

use pando_types::fragments::{Cut, MovedName};
use pando_types::reach::SlotLink;
use pando_types::{FileKind, FileName, Format, FormatVersion, Generation, InodeId};

use super::layout::Fields;
use super::{KeyKind, after, of_inode, owner};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Dentry.only();

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dentry {
    pub inode: InodeId,
    pub kind: FileKind,
    /// Generation of the last write.
    pub birth: Generation,
}

pub fn key(parent: InodeId, name: &FileName) -> Vec<u8> {
    let mut key = of_inode(KeyKind::Dentry, parent, name.as_bytes().len());
    key.extend_from_slice(name.as_bytes());
    key
}

/// The key prefix of a directory's dentries.
pub fn prefix(parent: InodeId) -> Vec<u8> {
    of_inode(KeyKind::Dentry, parent, 0)
}

/// Whether a key is a dentry's.
pub fn is_key(key: &[u8]) -> bool {
    key.get(4) == Some(&(KeyKind::Dentry as u8))
}

/// Directory and name of a key.
pub fn parse(key: &[u8]) -> Result<(InodeId, FileName), Corrupt> {
    let (parent, name) = owner(key)?;
    let name = FileName::new(name)
        .map_err(|_| Corrupt(format!("directory {parent} has an invalid name \"{}\"", name.escape_ascii())))?;
    Ok((parent, name))
}

/// The key range `[from, to)` of a directory's dentries before a cut.
pub fn until(parent: InodeId, cut: &Cut) -> (Vec<u8>, Vec<u8>) {
    let from = prefix(parent);
    let to = match cut {
        Cut::Start => from.clone(),
        // Names contain no NUL, so this is the first possible key after the name.
        Cut::After(name) => [&key(parent, name)[..], &[0]].concat(),
        Cut::End => after(&from),
    };
    (from, to)
}

/// Decodes a record for a move to a fragment.
pub fn moved(key: &[u8], value: &[u8]) -> Result<MovedName, Corrupt> {
    let ((_, name), Dentry { inode, kind, .. }) = (parse(key)?, Dentry::decode(value)?);
    Ok(MovedName { name, inode, kind })
}

impl Dentry {
    /// The link that this entry needs if its directory is in another slot.
    pub fn slot_link(&self) -> SlotLink {
        SlotLink { slot: self.inode.slot(), has_directories: self.kind == FileKind::Directory }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(18);
        value.extend_from_slice(&[VERSION.number, self.kind as u8]);
        value.extend_from_slice(&self.inode.0.to_le_bytes());
        value.extend_from_slice(&self.birth.0.to_le_bytes());
        value
    }

    pub fn decode(bytes: &[u8]) -> Result<Dentry, Corrupt> {
        let mut fields = Fields::value(Format::Dentry, bytes)?;
        let kind = fields.u8()?;
        let kind = FileKind::from_byte(kind).ok_or_else(|| Corrupt(format!("dentry record has kind {kind}")))?;
        let dentry = Dentry { kind, inode: InodeId(fields.u64()?), birth: Generation(fields.u64()?) };
        fields.end()?;
        Ok(dentry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn golden() {
        let name = FileName::new(b"ab").unwrap();
        assert_eq!(key(InodeId(1), &name), [0, 0, 0, 0, 0x21, 0, 0, 0, 0, 0, 0, 0, 1, b'a', b'b']);
        let dentry = Dentry { inode: InodeId(2), kind: FileKind::Directory, birth: Generation(3) };
        assert_eq!(dentry.encode(), [1, 2, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn cut_divides_the_dentry_keys() {
        let [a, ab, b] = ["a", "ab", "b"].map(|text| FileName::new(text.as_bytes()).unwrap());
        let (from, to) = until(InodeId(1), &Cut::After(a.clone()));
        assert!(from <= key(InodeId(1), &a) && key(InodeId(1), &a) < to && to <= key(InodeId(1), &ab));
        assert!(key(InodeId(1), &b) < until(InodeId(1), &Cut::End).1);
        assert!(until(InodeId(1), &Cut::Start).1 <= key(InodeId(1), &a));
    }

    proptest! {
        #[test]
        fn round_trip(parent: u64, inode: u64, kind in 1u8..8, birth: u64, name in proptest::collection::vec(1u8..47, 1..255)) {
            prop_assume!(name != b"." && name != b"..");
            let name = FileName::new(&name).unwrap();
            prop_assert_eq!(parse(&key(InodeId(parent), &name)).unwrap(), (InodeId(parent), name));
            let dentry = Dentry { inode: InodeId(inode), kind: FileKind::from_byte(kind).unwrap(), birth: Generation(birth) };
            prop_assert_eq!(Dentry::decode(&dentry.encode()).unwrap(), dentry);
        }

        #[test]
        fn any_bytes_decode_or_are_corrupt(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let _ = (parse(&bytes), Dentry::decode(&bytes));
        }
    }
}
