//! The encoding of messages, log entries and some records: a version byte, then postcard.
//!
//! Postcard stores the order of fields and variants, not their names. A field that a later level
//! has added is therefore marked with [`Since`], and is left out of the versions of earlier levels.
//! Invariant: decoding never panics, allocates in proportion to its input, and has a bounded depth.
//! Trailing bytes are an error.

use std::cell::Cell;
use std::convert::Infallible;

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::format::{Format, FormatVersion, UnknownVersion};
use crate::level::FeatureLevel;

/// Most requests and answers fit, so their buffer need not grow.
const USUAL_BYTES: usize = 120;

/// How deep a value may be nested in values of its own type. Real messages have one level.
const NESTED_MAX: u32 = 4;

// These are thread-local because serde passes no context to fields. No await happens meanwhile.
thread_local! {
    /// The current nesting depth.
    static NESTED: Cell<u32> = const { Cell::new(0) };
    /// The level of the version that is being encoded or decoded.
    static LEVEL: Cell<FeatureLevel> = const { Cell::new(FeatureLevel::NEWEST) };
}

/// Why bytes could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Written by another version of Pando.
    #[error(transparent)]
    Version(#[from] UnknownVersion),
    /// Not a value of the expected type.
    #[error("message is damaged or of another type: {0}")]
    Damaged(String),
}

/// Encodes a value in one version of its format.
pub fn encode<T: Serialize + ?Sized>(version: &FormatVersion, value: &T) -> Vec<u8> {
    encode_into(Vec::with_capacity(USUAL_BYTES), version, value)
}

/// Like [`encode`], but reuses the memory of `buffer`.
pub fn encode_into<T: Serialize + ?Sized>(mut buffer: Vec<u8>, version: &FormatVersion, value: &T) -> Vec<u8> {
    buffer.clear();
    buffer.push(version.number);
    let encoded = with_level(version.level, || postcard::serialize_with_flavor(value, EncodedBytes(buffer)));
    encoded.expect("writing to memory cannot fail")
}

struct EncodedBytes(Vec<u8>);

impl postcard::ser_flavors::Flavor for EncodedBytes {
    type Output = Vec<u8>;
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        // Most numbers are one byte, for which a call of `memcpy` costs more than the encoding.
        match bytes {
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> Result<Vec<u8>, Infallible> {
        Ok(self.0)
    }
}

/// Decodes a whole buffer, in any version of the format.
pub fn decode<T: DeserializeOwned>(format: Format, bytes: &[u8]) -> Result<T, DecodeError> {
    let (&number, rest) = bytes.split_first().ok_or_else(|| DecodeError::Damaged("empty".into()))?;
    let decoded = with_level(format.version(number)?.level, || postcard::take_from_bytes(rest));
    let (value, left) = decoded.map_err(|error| match error {
        postcard::DeserializerError::Decode(postcard::DecodeError::Pop(_)) => {
            DecodeError::Damaged("it ends too early".into())
        }
        _ => DecodeError::Damaged("it has an invalid value".into()),
    })?;
    match left.len() {
        0 => Ok(value),
        n => Err(DecodeError::Damaged(format!("{n} bytes too many"))),
    }
}

/// Runs a serializer or deserializer that sees only the fields of this level.
pub fn with_level<T>(level: FeatureLevel, work: impl FnOnce() -> T) -> T {
    let before = LEVEL.replace(level);
    let result = work();
    LEVEL.set(before);
    result
}

/// Marks a field that exists from a feature level on: `#[serde(with = "Since::<3>")]`. In the
/// versions of earlier levels the field takes no bytes, and decodes as its default.
pub struct Since<const FIRST: u16>;

impl<const FIRST: u16> Since<FIRST> {
    pub fn serialize<T: Serialize, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        if LEVEL.get().0 >= FIRST { value.serialize(serializer) } else { serializer.serialize_unit() }
    }

    pub fn deserialize<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
        if LEVEL.get().0 >= FIRST { T::deserialize(from) } else { <()>::deserialize(from).map(|()| T::default()) }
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

    const FORMAT: Format = Format::LogEntry;

    #[test]
    fn refuses_other_versions_and_extra_bytes() {
        let good = encode(FORMAT.newest(), &(7u32, "x"));
        let decode = |bytes: &[u8]| decode::<(u32, String)>(FORMAT, bytes);
        assert_eq!(decode(&good), Ok((7, "x".into())));
        let unknown = UnknownVersion { format: FORMAT, number: 99 };
        assert_eq!(decode(&[&[99], &good[1..]].concat()), Err(unknown.into()));
        assert!(decode(&[&good[..], &[0]].concat()).is_err());
        assert!(decode(&good[..good.len() - 1]).is_err());
        assert!(decode(&[]).is_err());
    }

    #[test]
    fn added_field_is_absent_from_versions_of_earlier_levels() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Grown(u8, #[serde(with = "Since::<2>")] u8, u8);

        let [old, new] = [1, 2].map(|level| encode(FORMAT.at(FeatureLevel(level)), &[Grown(5, 6, 7)]));
        assert_eq!((&old[..], &new[..]), (&[1, 5, 7][..], &[2, 5, 6, 7][..]));
        assert_eq!(decode(FORMAT, &old), Ok([Grown(5, 0, 7)]));
        assert_eq!(decode(FORMAT, &new), Ok([Grown(5, 6, 7)]));
    }
}
