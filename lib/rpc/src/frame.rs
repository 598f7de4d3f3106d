//! The frames of a connection, which follow the hello (`hello.rs`).
//!
//! ```text
//! frame   length of the rest u32 LE | id u64 LE | body
//! ```
//! A body is a message encoded by `codec`, in the version that both sides have agreed on. An answer
//! has the id of its request. Invariant: memory grows with the bytes that have arrived, never with
//! a length that a peer only claims.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use pando_types::limits::{FRAME_BYTES_MAX, REQUESTS_PER_CONNECTION_MAX};

use crate::error::RpcError;

/// The buffer space for one read: many small frames, or a part of a large one.
pub(crate) const READ_BYTES: usize = 16 << 10;

const LENGTH_BYTES: usize = 4;
const ID_BYTES: usize = 8;
/// This many bytes of messages count as one more request against a connection's limit.
const BYTES_PER_UNIT: usize = 16 << 10;

const _: () = assert!(cost(FRAME_BYTES_MAX) < REQUESTS_PER_CONNECTION_MAX, "the largest frame can be in progress");

/// The share of [`REQUESTS_PER_CONNECTION_MAX`] that a message of this size uses.
pub(crate) const fn cost(bytes: usize) -> usize {
    1 + bytes / BYTES_PER_UNIT
}

/// Appends a frame.
pub(crate) fn put(out: &mut BytesMut, id: u64, body: &[u8]) -> Result<(), RpcError> {
    let length = ID_BYTES + body.len();
    if length > FRAME_BYTES_MAX {
        return Err(RpcError::TooLarge { bytes: body.len() });
    }
    out.reserve(LENGTH_BYTES + length);
    out.put_u32_le(length as u32);
    out.put_u64_le(id);
    out.put_slice(body);
    Ok(())
}

/// Takes the next whole frame; `None` if it has not arrived yet. An error ends the connection.
pub(crate) fn take(input: &mut BytesMut) -> Result<Option<(u64, Bytes)>, RpcError> {
    let Some(head) = input.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = u32::from_le_bytes(*head) as usize;
    if !(ID_BYTES..=FRAME_BYTES_MAX).contains(&length) {
        return Err(RpcError::TooLarge { bytes: length });
    }
    if input.len() < LENGTH_BYTES + length {
        return Ok(None);
    }
    input.advance(LENGTH_BYTES);
    let mut frame = input.split_to(length).freeze();
    let id = frame.get_u64_le();
    Ok(Some((id, frame)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_read_byte_by_byte() {
        let mut whole = BytesMut::new();
        put(&mut whole, 7, b"hello").unwrap();
        put(&mut whole, u64::MAX, b"").unwrap();
        let mut input = BytesMut::new();
        let mut got = Vec::new();
        for byte in whole {
            input.put_u8(byte);
            while let Some(frame) = take(&mut input).unwrap() {
                got.push(frame);
            }
        }
        assert_eq!(got, [(7, Bytes::from_static(b"hello")), (u64::MAX, Bytes::new())]);
        assert!(input.is_empty());
    }

    #[test]
    fn frame_with_invalid_length_is_refused() {
        assert!(put(&mut BytesMut::new(), 1, &vec![0; FRAME_BYTES_MAX]).is_err());
        for length in [0, 7, FRAME_BYTES_MAX as u32 + 1, u32::MAX] {
            assert!(take(&mut BytesMut::from(&length.to_le_bytes()[..])).is_err(), "{length}");
        }
    }
}
