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

/// Whether only its owner can use a file with a secret, given its owner and mode. Root may also let
/// a group read it: that is how Kubernetes gives a Secret to a pod's user.
pub fn is_private(uid: u32, mode: u32) -> bool {
    let forbidden = if uid == 0 && mode & 0o200 == 0 { 0o037 } else { 0o077 };
    mode & forbidden == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_may_read_only_a_read_only_secret_of_root() {
        assert!(is_private(7, 0o600) && is_private(0, 0o400) && is_private(0, 0o440));
        for (uid, mode) in [(7, 0o440), (0, 0o640), (0, 0o460), (0, 0o444)] {
            assert!(!is_private(uid, mode), "{uid} {mode:o}");
        }
    }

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
