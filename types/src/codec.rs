//! The encoding of messages and log entries: a version byte, then postcard.
//!
//! Invariant: decoding never panics, allocates in proportion to its input, and has a bounded depth.
//! Trailing bytes are an error.

use std::cell::Cell;

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize};

/// First byte of everything encoded here.
pub const VERSION: u8 = 1;

/// How deep a value may be nested in values of its own type. Real messages have one level.
const NESTED_MAX: u32 = 4;

thread_local! {
    /// The current nesting depth. It is thread-local because serde passes no context to fields.
    static NESTED: Cell<u32> = const { Cell::new(0) };
}

/// Why bytes could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Written by another version of Pando.
    #[error("message has format version {found}, this program reads {VERSION}; run the same version on both sides")]
    Version { found: u8 },
    /// Not a value of the expected type.
    #[error("message is damaged or of another type: {0}")]
    Damaged(String),
}

/// Encodes a value.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    postcard::to_extend(value, vec![VERSION]).expect("writing to memory cannot fail")
}

/// Decodes a whole buffer.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let (&found, rest) = bytes.split_first().ok_or_else(|| DecodeError::Damaged("empty".into()))?;
    if found != VERSION {
        return Err(DecodeError::Version { found });
    }
    let (value, left) = postcard::take_from_bytes(rest).map_err(|e| DecodeError::Damaged(e.to_string()))?;
    match left.len() {
        0 => Ok(value),
        n => Err(DecodeError::Damaged(format!("{n} bytes too many"))),
    }
}

/// Decodes a field of a recursive type with a depth limit, so that the input cannot overflow the
/// stack. For `deserialize_with`.
pub(crate) fn nested<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    let level = NESTED.get();
    if level >= NESTED_MAX {
        return Err(D::Error::custom("values are nested too deeply"));
    }
    NESTED.set(level + 1);
    let value = T::deserialize(deserializer);
    NESTED.set(level);
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_other_versions_and_extra_bytes() {
        let good = encode(&(7u32, "x"));
        assert_eq!(decode::<(u32, String)>(&good), Ok((7, "x".into())));
        let mut other = good.clone();
        other[0] = 9;
        assert_eq!(decode::<(u32, String)>(&other), Err(DecodeError::Version { found: 9 }));
        let mut long = good.clone();
        long.push(0);
        assert!(decode::<(u32, String)>(&long).is_err());
        assert!(decode::<(u32, String)>(&good[..good.len() - 1]).is_err());
        assert!(decode::<u8>(&[]).is_err());
    }
}
