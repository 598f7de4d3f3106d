//! Fixed layouts: little-endian fields in values, read back with their lengths checked.
//!
//! Invariant: reading never panics; a value of an unknown version or another length is [`Corrupt`].

use pando_types::{Format, InodeId};

use crate::error::Corrupt;

/// Takes fields from the front of a value or key.
pub struct Fields<'a> {
    record: &'static str,
    left: &'a [u8],
}

impl<'a> Fields<'a> {
    /// Starts reading a value, and checks its version byte.
    pub fn value(format: Format, bytes: &'a [u8]) -> Result<Fields<'a>, Corrupt> {
        let record = format.name();
        let (number, left) = bytes.split_first().ok_or_else(|| Corrupt(format!("{record} is empty")))?;
        format.version(*number).map_err(|error| Corrupt(error.to_string()))?;
        Ok(Fields { record, left })
    }

    /// Starts reading the rest of a key, which has no version byte.
    pub fn key(record: &'static str, bytes: &'a [u8]) -> Fields<'a> {
        Fields { record, left: bytes }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Corrupt> {
        let (field, left) =
            self.left.split_first_chunk().ok_or_else(|| Corrupt(format!("{} is too short", self.record)))?;
        self.left = left;
        Ok(*field)
    }

    pub fn u8(&mut self) -> Result<u8, Corrupt> {
        self.array().map(|[byte]| byte)
    }

    pub fn u16(&mut self) -> Result<u16, Corrupt> {
        self.array().map(u16::from_le_bytes)
    }

    pub fn u32(&mut self) -> Result<u32, Corrupt> {
        self.array().map(u32::from_le_bytes)
    }

    pub fn u64(&mut self) -> Result<u64, Corrupt> {
        self.array().map(u64::from_le_bytes)
    }

    pub fn i64(&mut self) -> Result<i64, Corrupt> {
        self.array().map(i64::from_le_bytes)
    }

    /// Big-endian, as in keys.
    pub fn key_u64(&mut self) -> Result<u64, Corrupt> {
        self.array().map(u64::from_be_bytes)
    }

    /// Big-endian, as in keys.
    pub fn key_u32(&mut self) -> Result<u32, Corrupt> {
        self.array().map(u32::from_be_bytes)
    }

    /// Big-endian, as in keys.
    pub fn key_inode(&mut self) -> Result<InodeId, Corrupt> {
        self.key_u64().map(InodeId)
    }

    /// The next `length` bytes.
    pub fn bytes(&mut self, length: usize) -> Result<&'a [u8], Corrupt> {
        let short = || Corrupt(format!("{} is too short", self.record));
        let (field, left) = self.left.split_at_checked(length).ok_or_else(short)?;
        self.left = left;
        Ok(field)
    }

    /// Whether nothing is left.
    pub fn is_empty(&self) -> bool {
        self.left.is_empty()
    }

    /// The remaining bytes.
    pub fn rest(self) -> &'a [u8] {
        self.left
    }

    /// Fails if bytes remain.
    pub fn end(self) -> Result<(), Corrupt> {
        match self.left.len() {
            0 => Ok(()),
            n => Err(Corrupt(format!("{} is {n} bytes too long", self.record))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_long_and_foreign_values_are_corrupt() {
        assert!(Fields::value(Format::Counter, &[]).is_err());
        assert!(Fields::value(Format::Counter, &[2, 0]).is_err());
        let mut fields = Fields::value(Format::Counter, &[1, 5, 6]).unwrap();
        assert_eq!(fields.u8().unwrap(), 5);
        assert!(fields.u16().is_err());
        assert!(fields.end().is_err());
    }
}
