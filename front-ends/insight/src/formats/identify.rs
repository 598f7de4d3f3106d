//! Tells the format of a file from its first bytes.
//!
//! Invariant: a name never gives a file numbers. It only says what bytes of no known format should
//! have been, and tells apart formats that begin alike.

use crate::text;

/// What the first pickle of a file of PyTorch before 1.6 holds.
const OLD_PYTORCH_MAGIC: &[u8] = b"\x8a\x0a\x6c\xfc\x9c\x46\xf9\x20\x6a\xa8\x50\x19";
const DCP_MODULE: &[u8] = b"torch.distributed.checkpoint.metadata";
const LFS_POINTER: &[u8] = b"version https://git-lfs";
/// Python's `tarfile` writes this many zeros for an archive without members.
const EMPTY_TAR_BYTES: u64 = 10_240;
/// The library of safetensors reads no longer header.
const SAFETENSORS_HEADER_BYTES_MAX: u64 = 100_000_000;

/// A kind of file that has a reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileFormat {
    Safetensors,
    Pytorch,
    OldPytorch,
    /// The file `.metadata` of a distributed checkpoint, which lists the tensors of all its parts.
    DcpIndex,
    DcpPart,
    Gguf,
    Parquet,
    Arrow,
    Npy,
    JsonLines,
    WebDataset,
}

impl FileFormat {
    /// Its value in the column `format`.
    pub fn name(self) -> &'static str {
        match self {
            FileFormat::Safetensors => "safetensors",
            FileFormat::Pytorch | FileFormat::OldPytorch => "pytorch",
            FileFormat::DcpIndex | FileFormat::DcpPart => "dcp",
            FileFormat::Gguf => "gguf",
            FileFormat::Parquet => "parquet",
            FileFormat::Arrow => "arrow",
            FileFormat::Npy => "npy",
            FileFormat::JsonLines => "jsonl",
            FileFormat::WebDataset => "webdataset",
        }
    }

    /// The format that a file's name promises.
    pub fn of_name(name: &[u8]) -> Option<FileFormat> {
        if name.ends_with(b".pth.tar") || name.ends_with(b".pt.tar") {
            return Some(FileFormat::Pytorch);
        }
        Some(match text::extension(name).as_str() {
            "safetensors" => FileFormat::Safetensors,
            "pt" | "pth" | "ckpt" => FileFormat::Pytorch,
            "distcp" => FileFormat::DcpPart,
            "gguf" => FileFormat::Gguf,
            "parquet" | "parq" | "pq" => FileFormat::Parquet,
            "arrow" | "arrows" => FileFormat::Arrow,
            "npy" => FileFormat::Npy,
            "jsonl" | "ndjson" => FileFormat::JsonLines,
            "tar" => FileFormat::WebDataset,
            _ => return None,
        })
    }

    /// The format that a file with these first bytes may have. Its reader has the last word.
    pub fn of_start(start: &[u8]) -> Option<FileFormat> {
        let has_early = |word: &[u8]| start.windows(word.len()).take(32).any(|part| part == word);
        Some(match start {
            _ if is_safetensors(start) => FileFormat::Safetensors,
            [b'P', b'K', 3, 4, ..] => FileFormat::Pytorch,
            [0x80, ..] if has_early(OLD_PYTORCH_MAGIC) => FileFormat::OldPytorch,
            [0x80, ..] if has_early(DCP_MODULE) => FileFormat::DcpIndex,
            [b'G', b'G', b'U', b'F', ..] => FileFormat::Gguf,
            [b'P', b'A', b'R', b'1' | b'E', ..] => FileFormat::Parquet,
            [b'A', b'R', b'R', b'O', b'W', b'1', ..] | [0xff, 0xff, 0xff, 0xff, ..] => FileFormat::Arrow,
            [0x93, b'N', b'U', b'M', b'P', b'Y', ..] => FileFormat::Npy,
            _ if start.get(257..262) == Some(b"ustar") => FileFormat::WebDataset,
            _ if without_byte_order_mark(start).trim_ascii_start().starts_with(b"{") => FileFormat::JsonLines,
            _ => return None,
        })
    }

    /// What is wrong with a file that is named as this format, and whose bytes have none.
    pub fn damage_of_unknown(self, start: &[u8], size: u64) -> Option<&'static str> {
        let is_zeros = start.iter().all(|byte| *byte == 0);
        match self {
            _ if start.starts_with(LFS_POINTER) => Some("it is only a pointer of Git LFS"),
            // A log may have no line yet, and a rank no tensor.
            FileFormat::JsonLines | FileFormat::DcpPart if size == 0 => None,
            _ if size == 0 => Some("the file is empty"),
            FileFormat::WebDataset if size <= EMPTY_TAR_BYTES => None,
            _ if is_zeros => Some("it begins with zeros"),
            // Other programs use the same extensions, and such files may be compressed.
            FileFormat::Pytorch | FileFormat::DcpPart | FileFormat::WebDataset | FileFormat::JsonLines => None,
            _ => Some("it does not begin like a file of this format"),
        }
    }
}

pub(super) fn without_byte_order_mark(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text)
}

fn is_safetensors(start: &[u8]) -> bool {
    let Some((length, [b'{', rest @ ..])) = start.split_first_chunk() else { return false };
    let has_length = (2..=SAFETENSORS_HEADER_BYTES_MAX).contains(&u64::from_le_bytes(*length));
    has_length && matches!(rest.trim_ascii_start().first(), Some(b'"' | b'}'))
}
