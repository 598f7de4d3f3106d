//! Orphan: an inode without a name and the session that holds it open, with an index by holder.
//!
//! Key: inode. Value: version, holder u64 (0: none), birth u64. Version 2 goes on with a late
//! removal: intact u8, parent u64, name.
//! Index key: slot, holder u64, inode u64. Value: version.
//! An orphan is free if it has no holder or its holder has ended. Ending a session changes no
//! orphan record.

use pando_types::{FeatureLevel, FileName, Format, FormatVersion, Generation, InodeId, SessionId, SlotId};

use super::layout::Fields;
use super::{KeyKind, of_inode, prefix, split};
use crate::error::Corrupt;

const ORPHAN_INDEX_VERSION: &FormatVersion = Format::OrphanIndex.only();
const ORPHAN_VERSION: &FormatVersion = Format::Orphan.at(FeatureLevel(1));
const LATE_ORPHAN_VERSION: &FormatVersion = Format::Orphan.at(FeatureLevel::GUARDED_REMOVALS);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Orphan {
    /// The session that has the inode open, or [`SessionId::LEADER`] for none.
    pub holder: SessionId,
    /// Generation of the last write.
    pub birth: Generation,
    pub late_removal: Option<LateRemoval>,
}

/// The name that a file has lost through the delivery of a revoked delegation. A client may have
/// opened the file after that `unlink` had returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LateRemoval {
    pub parent: InodeId,
    pub name: FileName,
    /// No part of the file has been reclaimed.
    pub is_intact: bool,
}

/// The record's key.
pub fn key(inode: InodeId) -> Vec<u8> {
    of_inode(KeyKind::Orphan, inode, 0)
}

/// The index's key.
pub fn index_key(holder: SessionId, inode: InodeId) -> Vec<u8> {
    let mut key = index_prefix(inode.slot(), holder);
    key.extend_from_slice(&inode.0.to_be_bytes());
    key
}

/// The index key prefix of a holder's orphans in a slot.
pub fn index_prefix(slot: SlotId, holder: SessionId) -> Vec<u8> {
    prefix(slot.0, KeyKind::OrphanIndex, holder.0, 8)
}

/// The index's value.
pub fn index_value() -> Vec<u8> {
    vec![ORPHAN_INDEX_VERSION.number]
}

/// Holder and inode of an index key.
pub fn parse_index(key: &[u8]) -> Result<(SessionId, InodeId), Corrupt> {
    let (_, _, holder, rest) = split(key)?;
    let mut fields = Fields::key("orphan index key", rest);
    let inode = fields.key_inode()?;
    fields.end()?;
    Ok((SessionId(holder), inode))
}

impl Orphan {
    pub fn encode(&self) -> Vec<u8> {
        let version = if self.late_removal.is_some() { LATE_ORPHAN_VERSION } else { ORPHAN_VERSION };
        let mut value = vec![version.number];
        value.extend_from_slice(&self.holder.0.to_le_bytes());
        value.extend_from_slice(&self.birth.0.to_le_bytes());
        if let Some(removal) = &self.late_removal {
            value.push(u8::from(removal.is_intact));
            value.extend_from_slice(&removal.parent.0.to_le_bytes());
            value.extend_from_slice(removal.name.as_bytes());
        }
        value
    }

    pub fn decode(bytes: &[u8]) -> Result<Orphan, Corrupt> {
        let mut fields = Fields::value(Format::Orphan, bytes)?;
        let holder = SessionId(fields.u64()?);
        let birth = Generation(fields.u64()?);
        let late_removal = if bytes[0] == LATE_ORPHAN_VERSION.number {
            Some(LateRemoval::decode(fields)?)
        } else {
            fields.end()?;
            None
        };
        Ok(Orphan { holder, birth, late_removal })
    }
}

impl LateRemoval {
    fn decode(mut fields: Fields<'_>) -> Result<LateRemoval, Corrupt> {
        let is_intact = match fields.u8()? {
            0 => false,
            1 => true,
            other => return Err(Corrupt(format!("an orphan record has the unknown flag {other}"))),
        };
        let parent = InodeId(fields.u64()?);
        let name = FileName::new(fields.rest()).map_err(|_| Corrupt("an orphan record has an invalid name".into()))?;
        Ok(LateRemoval { parent, name, is_intact })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn golden() {
        assert_eq!(key(InodeId(2)), [0, 0, 0, 0, 0x25, 0, 0, 0, 0, 0, 0, 0, 2]);
        assert_eq!(
            index_key(SessionId(3), InodeId::new(SlotId(1), 2)),
            [0, 0, 0, 1, 0x28, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0x10, 0, 0, 0, 0, 2]
        );
        let orphan = Orphan { holder: SessionId(3), birth: Generation(4), late_removal: None };
        assert_eq!(orphan.encode(), [1, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(index_value(), [1]);
    }

    proptest! {
        #[test]
        fn round_trip(holder: u64, inode: u64, birth: u64, late: Option<(u64, bool)>) {
            let key = index_key(SessionId(holder), InodeId(inode));
            prop_assert_eq!(parse_index(&key).unwrap(), (SessionId(holder), InodeId(inode)));
            let name = FileName::new(b"name").unwrap();
            let late_removal = late.map(|(parent, is_intact)| LateRemoval { parent: InodeId(parent), name, is_intact });
            let orphan = Orphan { holder: SessionId(holder), birth: Generation(birth), late_removal };
            prop_assert_eq!(Orphan::decode(&orphan.encode()).unwrap(), orphan);
        }

        #[test]
        fn any_bytes_decode_or_are_corrupt(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let _ = (parse_index(&bytes), Orphan::decode(&bytes));
        }
    }
}
