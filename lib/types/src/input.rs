//! Bounded reading of small inputs that people write: configuration, tokens, certificates.
//!
//! Not here: opening files. Invariant: at most one byte beyond the limit is read, so an endless
//! input such as `/dev/zero` is refused at once.

use std::io::{self, ErrorKind, Read};

/// Editors on Windows put this before UTF-8 text.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Reads all of `input` and drops a leading byte order mark. More than `bytes_max` is
/// [`ErrorKind::FileTooLarge`].
pub fn read_bytes(input: impl Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > bytes_max {
        return Err(io::Error::new(ErrorKind::FileTooLarge, format!("it is larger than {bytes_max} bytes")));
    }
    if bytes.starts_with(BYTE_ORDER_MARK) {
        bytes.drain(..BYTE_ORDER_MARK.len());
    }
    Ok(bytes)
}

/// Like [`read_bytes`]. Input that is not UTF-8 is [`ErrorKind::InvalidData`].
pub fn read_text(input: impl Read, bytes_max: usize) -> io::Result<String> {
    String::from_utf8(read_bytes(input, bytes_max)?)
        .map_err(|_| io::Error::new(ErrorKind::InvalidData, "it is not UTF-8 text"))
}

/// Whether an error of this module means bad content rather than a failed read.
pub fn is_bad_content(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::FileTooLarge | ErrorKind::InvalidData)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_is_accepted_up_to_the_limit() {
        assert_eq!(read_text(&b"abcd"[..], 4).unwrap(), "abcd");
        assert!(is_bad_content(&read_text(&b"abcde"[..], 4).unwrap_err()));
        assert!(is_bad_content(&read_text(io::repeat(0), 4).unwrap_err()));
    }

    #[test]
    fn byte_order_mark_is_dropped_and_utf16_is_refused() {
        assert_eq!(read_text(&b"\xef\xbb\xbfa"[..], 4).unwrap(), "a");
        assert!(is_bad_content(&read_text(&b"\xff\xfea\0"[..], 4).unwrap_err()));
    }
}
