//! The format of a segment: an immutable, self-describing object that holds bytes of many files.
//!
//! Not here: storing and reading objects ([`crate::store`]).
//!
//! All integers are little-endian. The parts of a segment are:
//!
//! ```text
//! data     data_length bytes
//! owners   owner_count x { inode u64, file_offset u64, segment_offset u32, length u32 }
//! checks   check_count x CRC32C u32, one for each 64 KiB of data (the last may be shorter)
//! trailer  data_length u64, owner_count u32, check_count u32, owners_crc u32, checks_crc u32,
//!          zero u32, crc u32 (CRC32C of the 28 bytes before it)
//! seal     session u64, sequence u64, zero u32, crc u32 (CRC32C of the 20 bytes before it),
//!          version u32, magic "PSEG"
//! ```
//!
//! The writer produces everything up to and including the trailer. The store adds the seal, because
//! the same bytes may be stored again under another name. The seal detects an object that is stored
//! under a wrong name.
//!
//! Invariants:
//! - The lengths of the parts add up to the object's size.
//! - Owners lie within the data, in order and without overlap.
//! - Checks, trailer and seal fit into the last [`TAIL_BYTES_MAX`] bytes, so a reader gets them
//!   with one request.
//! - Decoding never panics, and allocates no more than the size of its input.
//! - A released version never changes. A new layout gets a new version and its own golden bytes.

use std::ops::Range;

use bytes::{Buf, BufMut};
use pando_types::limits::{CHECKSUM_BLOCK_BYTES, OWNERS_PER_SEGMENT_MAX, SEGMENT_BYTES_MAX};
use pando_types::{Format, InodeId, SegmentId, SessionId};

use crate::crc::crc32c;

/// The layout's version.
pub const VERSION: u32 = Format::Segment.only().number as u32;
/// The last four bytes of every segment.
pub const MAGIC: [u8; 4] = *b"PSEG";
/// Bytes of one entry of the owner table.
pub const OWNER_BYTES: usize = 24;
/// Bytes of the trailer.
pub const TRAILER_BYTES: usize = 32;
/// Bytes of the seal.
pub const SEAL_BYTES: usize = 32;
/// The largest size of checks, trailer and seal together.
pub const TAIL_BYTES_MAX: usize = SEGMENT_BYTES_MAX.div_ceil(CHECKSUM_BLOCK_BYTES) * 4 + TRAILER_BYTES + SEAL_BYTES;

const _: () = assert!(SEGMENT_BYTES_MAX <= u32::MAX as usize, "offsets within a segment have 32 bits");
const _: () = assert!(TAIL_BYTES_MAX <= 4096, "the tail is read at the first access to a segment");

/// A run of a file's bytes in a segment's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SegmentOwner {
    /// The file that the bytes were written for. Its extents decide whether it still uses them.
    pub inode: InodeId,
    /// First byte in the file.
    pub file_offset: u64,
    /// First byte in the data.
    pub segment_offset: u32,
    /// Bytes; never 0.
    pub length: u32,
}

/// The lengths and checksums that are needed to verify reads of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checks {
    /// Bytes of data.
    pub data_length: u64,
    /// Entries of the owner table.
    pub owner_count: u32,
    /// CRC32C of the owner table.
    pub owners_crc: u32,
    /// CRC32C of each 64 KiB of data.
    pub crcs: Box<[u32]>,
}

/// Why an object is not a segment that can be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The segment was written by a newer version of Pando.
    #[error("it has format version {found} and this program reads {VERSION}")]
    Version {
        /// The version found.
        found: u32,
    },
    /// The object is truncated, overwritten, or not a segment.
    #[error("{0}")]
    Damaged(&'static str),
}

impl Checks {
    /// Where the owner table is in the object.
    pub fn owners_range(&self) -> Range<u64> {
        self.data_length..self.data_length + u64::from(self.owner_count) * OWNER_BYTES as u64
    }

    /// Bytes of memory that a cached value takes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Checks>() + size_of_val(&*self.crcs)
    }

    /// Verifies the data `blocks` at `offset`. They must start at a multiple of 64 KiB, and end at
    /// one or at the end of the data. The error is the number of the first damaged block.
    pub fn verify(&self, offset: u64, blocks: &[u8]) -> Result<(), u64> {
        let first = (offset / CHECKSUM_BLOCK_BYTES as u64) as usize;
        for (i, block) in blocks.chunks(CHECKSUM_BLOCK_BYTES).enumerate() {
            if self.crcs.get(first + i) != Some(&crc32c(block)) {
                return Err((first + i) as u64);
            }
        }
        Ok(())
    }
}

/// Encodes the owners, the checks and the trailer.
pub fn encode_footer(data_length: u64, owners: &[SegmentOwner], crcs: &[u32]) -> Vec<u8> {
    let mut out = Vec::with_capacity(owners.len() * OWNER_BYTES + crcs.len() * 4 + TRAILER_BYTES);
    for owner in owners {
        out.put_u64_le(owner.inode.0);
        out.put_u64_le(owner.file_offset);
        out.put_u32_le(owner.segment_offset);
        out.put_u32_le(owner.length);
    }
    let owners_crc = crc32c(&out);
    let checks_from = out.len();
    crcs.iter().for_each(|crc| out.put_u32_le(*crc));
    let checks_crc = crc32c(&out[checks_from..]);
    let trailer_from = out.len();
    out.put_u64_le(data_length);
    out.put_u32_le(owners.len() as u32);
    out.put_u32_le(crcs.len() as u32);
    out.put_u32_le(owners_crc);
    out.put_u32_le(checks_crc);
    out.put_u32_le(0);
    let crc = crc32c(&out[trailer_from..]);
    out.put_u32_le(crc);
    out
}

/// The last bytes of a segment that is stored under this name.
pub fn encode_seal(id: SegmentId) -> [u8; SEAL_BYTES] {
    let mut seal = [0; SEAL_BYTES];
    seal[..8].copy_from_slice(&id.session.0.to_le_bytes());
    seal[8..16].copy_from_slice(&id.sequence.to_le_bytes());
    let crc = crc32c(&seal[..20]);
    seal[20..24].copy_from_slice(&crc.to_le_bytes());
    seal[24..28].copy_from_slice(&VERSION.to_le_bytes());
    seal[28..].copy_from_slice(&MAGIC);
    seal
}

/// Decodes the last [`TAIL_BYTES_MAX`] bytes of an object, or all of a smaller object.
/// `object_bytes` is the object's size.
pub fn decode_tail(id: SegmentId, tail: &[u8], object_bytes: u64) -> Result<Checks, FormatError> {
    use FormatError::Damaged;
    let (rest, seal) = tail.split_last_chunk::<SEAL_BYTES>().ok_or(Damaged("it is too short to be a segment"))?;
    check_seal(id, seal)?;
    let (rest, trailer) = rest.split_last_chunk::<TRAILER_BYTES>().ok_or(Damaged("its trailer is missing"))?;
    let (covered, crc) = trailer.split_at(TRAILER_BYTES - 4);
    if crc32c(covered).to_le_bytes() != crc {
        return Err(Damaged("its trailer is damaged"));
    }
    let mut fields = covered;
    let data_length = fields.get_u64_le();
    let owner_count = fields.get_u32_le();
    let check_count = fields.get_u32_le() as usize;
    let owners_crc = fields.get_u32_le();
    let checks_crc = fields.get_u32_le();
    if data_length > SEGMENT_BYTES_MAX as u64
        || owner_count as usize > OWNERS_PER_SEGMENT_MAX
        || check_count as u64 != data_length.div_ceil(CHECKSUM_BLOCK_BYTES as u64)
    {
        return Err(Damaged("its trailer holds impossible numbers"));
    }
    let footer_bytes = owner_count as usize * OWNER_BYTES + check_count * 4 + TRAILER_BYTES + SEAL_BYTES;
    if data_length + footer_bytes as u64 != object_bytes {
        return Err(Damaged("its size is not what its trailer says"));
    }
    let checks_from = rest.len().checked_sub(check_count * 4).ok_or(Damaged("its checksums are cut off"))?;
    let checks = &rest[checks_from..];
    if crc32c(checks) != checks_crc {
        return Err(Damaged("its checksums are damaged"));
    }
    let (words, _) = checks.as_chunks::<4>();
    let crcs = words.iter().map(|word| u32::from_le_bytes(*word)).collect();
    Ok(Checks { data_length, owner_count, owners_crc, crcs })
}

/// Decodes the checks of an object that has no seal, as [`crate::Writer::finish`] returns it.
pub fn decode_unsealed(object: &[u8]) -> Result<Checks, FormatError> {
    let id = SegmentId { session: SessionId(0), sequence: 0 };
    let tail = [&object[object.len().saturating_sub(TAIL_BYTES_MAX)..], &encode_seal(id)].concat();
    decode_tail(id, &tail, (object.len() + SEAL_BYTES) as u64)
}

/// A verified range of the data in an object that has no seal.
pub fn read_unsealed(object: &[u8], range: Range<u64>) -> Result<&[u8], FormatError> {
    let checks = decode_unsealed(object)?;
    if range.start > range.end || range.end > checks.data_length {
        return Err(FormatError::Damaged("it has less data than expected"));
    }
    let block = CHECKSUM_BLOCK_BYTES as u64;
    let start = range.start - range.start % block;
    let end = range.end.next_multiple_of(block).min(checks.data_length);
    let verified = checks.verify(start, &object[start as usize..end as usize]);
    verified.map_err(|_| FormatError::Damaged("a checksum of its data is wrong"))?;
    Ok(&object[range.start as usize..range.end as usize])
}

/// The owner table of an object that has no seal.
pub fn owners_of_unsealed(object: &[u8]) -> Result<Vec<SegmentOwner>, FormatError> {
    let checks = decode_unsealed(object)?;
    let Range { start, end } = checks.owners_range();
    decode_owners(&checks, &object[start as usize..end as usize])
}

fn check_seal(id: SegmentId, seal: &[u8; SEAL_BYTES]) -> Result<(), FormatError> {
    use FormatError::{Damaged, Version};
    if seal[28..] != MAGIC {
        return Err(Damaged("it is cut short or not a segment"));
    }
    let mut fields = &seal[..28];
    let found = SegmentId { session: SessionId(fields.get_u64_le()), sequence: fields.get_u64_le() };
    fields.advance(4);
    let crc = fields.get_u32_le();
    match fields.get_u32_le() {
        VERSION => {}
        found => return Err(Version { found }),
    }
    if crc32c(&seal[..20]) != crc {
        return Err(Damaged("its seal is damaged"));
    }
    match found == id {
        true => Ok(()),
        false => Err(Damaged("the object holds a different segment")),
    }
}

/// Reads the owner table; `bytes` is the object's [`Checks::owners_range`].
pub fn decode_owners(checks: &Checks, bytes: &[u8]) -> Result<Vec<SegmentOwner>, FormatError> {
    use FormatError::Damaged;
    let (entries, rest) = bytes.as_chunks::<OWNER_BYTES>();
    if entries.len() != checks.owner_count as usize || !rest.is_empty() || crc32c(bytes) != checks.owners_crc {
        return Err(Damaged("its owner table is damaged"));
    }
    let mut owners = Vec::with_capacity(entries.len());
    let mut end = 0;
    for entry in entries {
        let mut fields = &entry[..];
        let owner = SegmentOwner {
            inode: InodeId(fields.get_u64_le()),
            file_offset: fields.get_u64_le(),
            segment_offset: fields.get_u32_le(),
            length: fields.get_u32_le(),
        };
        if u64::from(owner.segment_offset) < end || owner.length == 0 {
            return Err(Damaged("its owner table is out of order"));
        }
        end = u64::from(owner.segment_offset) + u64::from(owner.length);
        if end > checks.data_length {
            return Err(Damaged("its owner table reaches past the data"));
        }
        owners.push(owner);
    }
    Ok(owners)
}
