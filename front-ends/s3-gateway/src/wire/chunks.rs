//! Keeps the chunks of an `aws-chunked` body small, because `s3s` holds a signed one in memory.
//!
//! Some SDKs send a whole object as one unsigned chunk. Each piece of it becomes a chunk of its
//! own. A signed chunk cannot be cut, so a large one is refused. Not here: signatures and trailers.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::limits::{SIGNED_CHUNK_BYTES_MAX, SMALL_CHUNK_BYTES_MAX};

/// Longest line before a chunk: its size and its signature.
const LINE_BYTES_MAX: usize = 256;

enum ChunkPosition {
    /// In the line before a chunk, of which these bytes have arrived.
    Line(Vec<u8>),
    /// In a chunk, of which so many bytes are left.
    Data(u64),
    /// In the line break after a chunk, of which these bytes are left.
    Break(&'static [u8]),
    Trailers,
}

pub(super) struct ChunkCutter {
    is_signed: bool,
    signed_bytes_max: u64,
    position: ChunkPosition,
    /// A signed chunk above [`SMALL_CHUNK_BYTES_MAX`] has begun.
    pub has_large_chunk: bool,
}

impl ChunkCutter {
    pub fn new(is_signed: bool) -> ChunkCutter {
        let position = ChunkPosition::Line(Vec::new());
        ChunkCutter { is_signed, signed_bytes_max: SIGNED_CHUNK_BYTES_MAX, position, has_large_chunk: false }
    }

    /// A request that names a small size is admitted with little memory, so it must keep to it.
    pub fn within(self, body_bytes: Option<u64>) -> ChunkCutter {
        ChunkCutter { signed_bytes_max: self.signed_bytes_max.min(body_bytes.unwrap_or(u64::MAX)), ..self }
    }

    /// Adds the output for the next bytes of the body. A signed body stays as it is.
    pub fn feed(&mut self, mut input: Bytes, output: &mut VecDeque<Bytes>) -> Result<(), &'static str> {
        if self.is_signed {
            output.push_back(input.clone());
        }
        let is_signed = self.is_signed;
        let mut emit = |pieces: &[Bytes]| output.extend(pieces.iter().filter(|_| !is_signed).cloned());
        while let Some(&next) = input.first() {
            match &mut self.position {
                ChunkPosition::Line(line) if line.len() >= LINE_BYTES_MAX => return Err("a chunk has no size"),
                ChunkPosition::Line(line) => {
                    line.extend(input.split_to(1));
                    if next == b'\n' {
                        self.position = match chunk_size(line).ok_or("a chunk has no size")? {
                            0 => {
                                emit(&[std::mem::take(line).into()]);
                                ChunkPosition::Trailers
                            }
                            size if is_signed && size > self.signed_bytes_max => {
                                return Err("a signed chunk is above 16 MiB, or above the size of the object");
                            }
                            size => {
                                self.has_large_chunk |= is_signed && size > SMALL_CHUNK_BYTES_MAX;
                                ChunkPosition::Data(size)
                            }
                        };
                    }
                }
                ChunkPosition::Data(left) => {
                    let piece = input.split_to((*left).min(input.len() as u64) as usize);
                    *left -= piece.len() as u64;
                    emit(&[format!("{:x}\r\n", piece.len()).into(), piece, Bytes::from_static(b"\r\n")]);
                    if *left == 0 {
                        self.position = ChunkPosition::Break(b"\r\n");
                    }
                }
                ChunkPosition::Break(left) if input.split_to(1) != left[..1] => {
                    return Err("a chunk is longer than its size");
                }
                ChunkPosition::Break([_]) => self.position = ChunkPosition::Line(Vec::new()),
                ChunkPosition::Break(left) => *left = &left[1..],
                ChunkPosition::Trailers => emit(&[std::mem::take(&mut input)]),
            }
        }
        Ok(())
    }
}

fn chunk_size(line: &[u8]) -> Option<u64> {
    let digits = line.strip_suffix(b"\r\n")?.split(|byte| *byte == b';').next()?;
    u64::from_str_radix(str::from_utf8(digits).ok().filter(|text| !text.starts_with('+'))?, 16).ok()
}

#[cfg(test)]
mod fuzz_test;

#[cfg(test)]
mod tests {
    use super::*;

    /// The output for a body that arrives in pieces of `step` bytes.
    fn cut(cutter: &mut ChunkCutter, body: &[u8], step: usize) -> Result<Vec<u8>, &'static str> {
        let mut output = VecDeque::new();
        for piece in body.chunks(step) {
            cutter.feed(Bytes::copy_from_slice(piece), &mut output)?;
        }
        Ok(output.into_iter().flatten().collect())
    }

    #[test]
    fn unsigned_chunk_is_cut_where_its_pieces_end() {
        let output = cut(&mut ChunkCutter::new(false), b"5\r\nabcde\r\n0\r\nt:1\r\n\r\n", 5).unwrap();
        assert_eq!(output, b"2\r\nab\r\n3\r\ncde\r\n0\r\nt:1\r\n\r\n");
    }

    #[test]
    fn signed_body_stays_as_it_is_and_shows_a_large_chunk() {
        let body = b"3;chunk-signature=1\r\nabc\r\n";
        for step in 1..body.len() {
            let mut cutter = ChunkCutter::new(true);
            assert_eq!(cut(&mut cutter, body, step).unwrap(), body);
            assert!(!cutter.has_large_chunk);
            cut(&mut cutter, b"40001;chunk-signature=2\r\n", step).unwrap();
            assert!(cutter.has_large_chunk);
        }
    }

    #[test]
    fn malformed_or_oversized_chunks_are_refused() {
        let long_line = [b'0'; LINE_BYTES_MAX + 1];
        for body in [&b"+3\r\n"[..], b"x\r\n", b"3\n", b"1\r\nab\r\n", b"b\r\n", &long_line] {
            assert!(cut(&mut ChunkCutter::new(true).within(Some(10)), body, 3).is_err(), "{body:?}");
        }
    }
}
