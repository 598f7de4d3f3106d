//! The checksums of S3: of a body, and of an object that consists of parts.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use s3s::checksum::ChecksumHasher;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Algorithm {
    Crc32,
    Crc32c,
    Crc64nvme,
    Sha1,
    Sha256,
}

impl Algorithm {
    pub const ALL: [Algorithm; 5] = [Self::Crc32, Self::Crc32c, Self::Crc64nvme, Self::Sha1, Self::Sha256];

    pub fn name(self) -> &'static str {
        ["CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256"][self as usize]
    }

    pub fn header(self) -> &'static str {
        match self {
            Self::Crc32 => "x-amz-checksum-crc32",
            Self::Crc32c => "x-amz-checksum-crc32c",
            Self::Crc64nvme => "x-amz-checksum-crc64nvme",
            Self::Sha1 => "x-amz-checksum-sha1",
            Self::Sha256 => "x-amz-checksum-sha256",
        }
    }

    pub fn parse(name: &str) -> Option<Algorithm> {
        Self::ALL.into_iter().find(|algorithm| algorithm.name().eq_ignore_ascii_case(name))
    }

    /// The reflected polynomial and the width in bits of a CRC.
    pub fn polynomial(self) -> Option<(u64, u32)> {
        match self {
            Self::Crc32 => Some((0xedb8_8320, 32)),
            Self::Crc32c => Some((0x82f6_3b78, 32)),
            Self::Crc64nvme => Some((0x9a6c_9329_ac4b_c9b5, 64)),
            Self::Sha1 | Self::Sha256 => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ObjectChecksum {
    pub algorithm: Algorithm,
    /// In base 64. A checksum of the parts' checksums ends in `-` and their number.
    pub value: String,
}

impl ObjectChecksum {
    pub fn is_composite(&self) -> bool {
        self.value.contains('-')
    }

    pub fn kind(&self) -> &'static str {
        kind_name(self.is_composite())
    }

    /// The checksum of an object, from the checksum and the size of each part.
    pub fn of_parts(algorithm: Algorithm, is_composite: bool, parts: &[(&str, u64)]) -> ObjectChecksum {
        let decoded = parts.iter().map(|(value, size)| (STANDARD.decode(value).unwrap_or_default(), *size));
        let value = match algorithm.polynomial().filter(|_| !is_composite) {
            Some(polynomial) => {
                let number = |bytes: Vec<u8>| bytes.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
                let crc = decoded.fold(0, |crc, (next, size)| append_zeros(polynomial, crc, size) ^ number(next));
                STANDARD.encode(&crc.to_be_bytes()[8 - polynomial.1 as usize / 8..])
            }
            None => {
                let mut hasher = BodyHasher::new(Some(algorithm));
                decoded.for_each(|(bytes, _)| hasher.update(&bytes));
                format!("{}-{}", hasher.finish().1.map(|sum| sum.value).unwrap_or_default(), parts.len())
            }
        };
        ObjectChecksum { algorithm, value }
    }
}

pub(crate) fn kind_name(is_composite: bool) -> &'static str {
    if is_composite { "COMPOSITE" } else { "FULL_OBJECT" }
}

/// Multiplies a CRC by x to the power of 8 times `bytes`, as zlib's `crc32_combine` does.
fn append_zeros((polynomial, width): (u64, u32), mut crc: u64, mut bytes: u64) -> u64 {
    let multiply = |a: u64, mut b: u64| {
        (0..width).rev().fold(0, |product, bit| {
            let term = if a >> bit & 1 == 1 { b } else { 0 };
            b = if b & 1 == 1 { b >> 1 ^ polynomial } else { b >> 1 };
            product ^ term
        })
    };
    let mut power = 1 << (width - 1 - 8);
    while bytes != 0 {
        if bytes & 1 == 1 {
            crc = multiply(power, crc);
        }
        (power, bytes) = (multiply(power, power), bytes >> 1);
    }
    crc
}

/// Computes the MD5 of a body, and one other checksum.
pub(crate) struct BodyHasher {
    md5: Md5,
    other: Option<(Algorithm, Box<ChecksumHasher>)>,
}

impl BodyHasher {
    pub fn new(algorithm: Option<Algorithm>) -> BodyHasher {
        let hasher = |algorithm| {
            let mut hasher = Box::<ChecksumHasher>::default();
            match algorithm {
                Algorithm::Crc32 => hasher.crc32 = Some(Default::default()),
                Algorithm::Crc32c => hasher.crc32c = Some(Default::default()),
                Algorithm::Crc64nvme => hasher.crc64nvme = Some(Default::default()),
                Algorithm::Sha1 => hasher.sha1 = Some(Default::default()),
                Algorithm::Sha256 => hasher.sha256 = Some(Default::default()),
            }
            (algorithm, hasher)
        };
        BodyHasher { md5: Md5::new(), other: algorithm.map(hasher) }
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        if let Some((_, other)) = &mut self.other {
            other.update(bytes);
        }
    }

    /// The MD5 in hexadecimal digits, and the other checksum.
    pub fn finish(self) -> (String, Option<ObjectChecksum>) {
        let other = self.other.and_then(|(algorithm, hasher)| {
            let sums = hasher.finalize();
            Some(ObjectChecksum { algorithm, value: checksum_field!(sums, algorithm).clone()? })
        });
        (hex(&self.md5.finalize()), other)
    }
}

/// The field for an algorithm, in any of the types of `s3s` that have all five.
macro_rules! checksum_field {
    ($holder:expr, $algorithm:expr $(, $mutable:tt)?) => {
        match $algorithm {
            $crate::checksum::Algorithm::Crc32 => &$($mutable)? $holder.checksum_crc32,
            $crate::checksum::Algorithm::Crc32c => &$($mutable)? $holder.checksum_crc32c,
            $crate::checksum::Algorithm::Crc64nvme => &$($mutable)? $holder.checksum_crc64nvme,
            $crate::checksum::Algorithm::Sha1 => &$($mutable)? $holder.checksum_sha1,
            $crate::checksum::Algorithm::Sha256 => &$($mutable)? $holder.checksum_sha256,
        }
    };
}

/// Returns such a value with the field of an optional [`ObjectChecksum`] set.
macro_rules! with_checksum {
    ($holder:expr, $checksum:expr) => {{
        let mut holder = $holder;
        if let Some(checksum) = $checksum {
            *$crate::checksum::checksum_field!(holder, checksum.algorithm, mut) = Some(checksum.value.clone());
        }
        holder
    }};
}

pub(crate) use {checksum_field, with_checksum};

pub(crate) fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])).collect()
}

pub(crate) fn md5_hex(bytes: &[u8]) -> String {
    hex(&Md5::digest(bytes))
}

/// The ETag of an object of parts, from their ETags.
pub(crate) fn etag_of_parts(etags: &[&str]) -> String {
    let pairs = etags.iter().flat_map(|etag| etag.as_bytes().chunks(2));
    let bytes: Vec<u8> = pairs.filter_map(|pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok()).collect();
    format!("{}-{}", md5_hex(&bytes), etags.len())
}
