//! Gives changed bodies to the cutter in pieces of any size, and compares it with a parser that
//! sees each body at once. The series of inputs is the same in every run.

use std::collections::VecDeque;

use bytes::Bytes;
use fastrand::Rng;

use super::{ChunkCutter, LINE_BYTES_MAX};

const ROUNDS: usize = 20_000;
/// The size that a signed body announces.
const BODY_BYTES: u64 = 100;

/// What a body means, as far as it goes.
#[derive(Debug, Default, PartialEq)]
struct DecodedBody {
    data: Vec<u8>,
    /// The line of the last chunk, and the trailers.
    end: Vec<u8>,
}

/// `None` if no further bytes can make the body valid.
fn decode(mut body: &[u8], chunk_bytes_max: u64) -> Option<DecodedBody> {
    let mut decoded = DecodedBody::default();
    loop {
        let Some(line_end) = body.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') else {
            return (body.len() <= LINE_BYTES_MAX).then_some(decoded);
        };
        let digits = body[..line_end].strip_suffix(b"\r")?.split(|byte| *byte == b';').next()?;
        let size = u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?;
        if !digits.iter().all(u8::is_ascii_hexdigit) || size > chunk_bytes_max {
            return None;
        }
        if size == 0 {
            decoded.end = body.to_vec();
            return Some(decoded);
        }
        let rest = &body[line_end + 1..];
        let (data, rest) = rest.split_at(size.min(rest.len() as u64) as usize);
        decoded.data.extend(data);
        let (line_break, rest) = rest.split_at(rest.len().min(2));
        if !b"\r\n".starts_with(line_break) {
            return None;
        }
        body = rest;
    }
}

fn changed_body(random: &mut Rng) -> Vec<u8> {
    let mut body = Vec::new();
    for _ in 0..random.usize(..4) {
        let size = random.usize(1..120);
        let extension = ["", ";chunk-signature=0f"][random.usize(..2)];
        body.extend(format!("{size:x}{extension}\r\n").bytes());
        body.extend((0..size).map(|_| b"0a;\r\n"[random.usize(..5)]));
        body.extend(b"\r\n");
    }
    body.extend(b"0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n");
    let insertions: [&[u8]; 8] = [b"\r", b"\n", b"0", b"+", b";", b"\xff", &[b'f'; 15], &[b'0'; LINE_BYTES_MAX - 4]];
    for _ in 0..random.usize(..3) {
        // Many changes go to the start, where there is always a size.
        let at = if random.bool() { 0 } else { random.usize(..=body.len()) };
        match random.u8(..4) {
            0 => body.truncate(at),
            1 if at < body.len() => body[at] = random.u8(..),
            _ => body = [&body[..at], insertions[random.usize(..insertions.len())], &body[at..]].concat(),
        }
    }
    body
}

fn cut(mut body: &[u8], is_signed: bool, random: &mut Rng) -> Option<Vec<u8>> {
    let mut cutter = ChunkCutter::new(is_signed).within(Some(BODY_BYTES));
    let mut output = VecDeque::new();
    while !body.is_empty() {
        let most = [1, 7, body.len()][random.usize(..3)].min(body.len());
        let (piece, rest) = body.split_at(random.usize(..=most));
        cutter.feed(Bytes::copy_from_slice(piece), &mut output).ok()?;
        body = rest;
    }
    Some(output.into_iter().flatten().collect())
}

#[test]
fn changed_body_in_any_pieces_keeps_its_meaning_or_is_refused() {
    let mut random = Rng::with_seed(1);
    let mut accepted = 0;
    for _ in 0..ROUNDS {
        let body = changed_body(&mut random);
        let shown = body.escape_ascii();
        let signed = cut(&body, true, &mut random);
        assert_eq!(signed.as_ref(), decode(&body, BODY_BYTES).and(Some(&body)), "{shown}");
        let unsigned = cut(&body, false, &mut random);
        let meaning = unsigned.map(|output| decode(&output, u64::MAX).expect("the output is valid"));
        assert_eq!(meaning, decode(&body, u64::MAX), "{shown}");
        accepted += usize::from(meaning.is_some());
    }
    assert!((ROUNDS / 10..ROUNDS * 9 / 10).contains(&accepted), "{accepted} bodies were accepted");
}
