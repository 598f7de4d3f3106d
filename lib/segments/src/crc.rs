//! CRC32C with the processor's vector instructions.

use crc_fast::{CrcAlgorithm, Digest};

/// The checksum of some bytes.
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// The checksum of earlier bytes, whose checksum is `before`, followed by `bytes`.
pub(crate) fn crc32c_append(before: u32, bytes: &[u8]) -> u32 {
    // A checksum is the inverted state, and that of no bytes is 0.
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!before));
    digest.update(bytes);
    digest.finalize() as u32
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn checksum_in_two_parts_is_that_of_stored_segments(
            bytes in proptest::collection::vec(any::<u8>(), 0..5000),
            cut: prop::sample::Index,
        ) {
            let (first, second) = bytes.split_at(cut.index(bytes.len() + 1));
            prop_assert_eq!(crc32c(&bytes), ::crc32c::crc32c(&bytes));
            prop_assert_eq!(crc32c_append(crc32c_append(0, first), second), ::crc32c::crc32c(&bytes));
        }
    }
}
