//! Recognizes the file formats whose readers have known habits, and the names of a model's shards.
//!
//! A format is known by content, because caches such as Hugging Face's name a file by its hash.
//! Invariant: a wrong guess costs requests, and nothing else.

/// A safetensors file begins with the length of its header, in this many bytes.
pub(crate) const HEADER_OFFSET: u64 = 8;
/// A larger header is not parsed. This is enough for 30,000 tensors.
const HEADER_BYTES_MAX: u64 = 4 << 20;
/// Begins each message of an Arrow stream.
const ARROW_CONTINUATION: [u8; 4] = [0xff; 4];
/// The largest schema that is taken for one.
const ARROW_SCHEMA_BYTES_MAX: u32 = 16 << 20;
const PARQUET_MAGIC: &[u8] = b"PAR1";

/// The format of a large file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileFormat {
    /// No read has shown the file's start.
    Unknown,
    Arrow,
    Parquet,
    Safetensors {
        header_bytes: u64,
    },
    Zip,
    Other,
}

impl FileFormat {
    /// The format that the result of a read shows.
    pub(crate) fn of(offset: u64, bytes: &[u8], file_bytes: u64) -> FileFormat {
        if offset + bytes.len() as u64 == file_bytes && bytes.ends_with(PARQUET_MAGIC) {
            return FileFormat::Parquet;
        }
        let Some((&first, &[next, ..])) = bytes.split_first_chunk::<8>().filter(|_| offset == 0) else {
            return FileFormat::Unknown;
        };
        let header_bytes = u64::from_le_bytes(first);
        let schema_bytes = (header_bytes >> 32) as u32;
        let is_arrow_stream =
            first.starts_with(&ARROW_CONTINUATION) && (1..ARROW_SCHEMA_BYTES_MAX).contains(&schema_bytes);
        if first.starts_with(PARQUET_MAGIC) {
            FileFormat::Parquet
        } else if first.starts_with(b"ARROW1") || is_arrow_stream {
            FileFormat::Arrow
        } else if first.starts_with(b"PK\x03\x04") {
            FileFormat::Zip
        } else if next == b'{' && header_bytes <= HEADER_BYTES_MAX {
            FileFormat::Safetensors { header_bytes }
        } else {
            FileFormat::Other
        }
    }
}

/// The name of another shard of a model.
#[derive(Debug)]
pub(crate) struct ShardName {
    pub(crate) name: String,
    pub(crate) has_lower_number: bool,
}

/// The names that follow one like `model-00002-of-00004.safetensors`, and then those from the first
/// on. Other names have none.
pub(crate) fn other_shards(name: &str, count_max: usize) -> Vec<ShardName> {
    let Some((before, after)) = name.rsplit_once("-of-") else { return Vec::new() };
    let prefix = before.trim_end_matches(|c: char| c.is_ascii_digit());
    let digits = &before[prefix.len()..];
    let suffix = after.trim_start_matches(|c: char| c.is_ascii_digit());
    let total = &after[..after.len() - suffix.len()];
    let (Ok(number), Ok(total)) = (digits.parse::<u32>(), total.parse::<u32>()) else { return Vec::new() };
    if !suffix.ends_with(".safetensors") {
        return Vec::new();
    }
    let width = digits.len();
    let numbers = (number..total).map(|last| last + 1).chain(1..number.min(total));
    let shard = |other: u32| ShardName {
        name: format!("{prefix}{other:0width$}-of-{after}"),
        has_lower_number: other < number,
    };
    numbers.take(count_max).map(shard).collect()
}

/// The number of shards that a name speaks of, or 1.
pub(crate) fn shard_count(name: &str) -> u32 {
    let after = name.rsplit_once("-of-").map_or("", |(_, after)| after);
    after.split(|c: char| !c.is_ascii_digit()).next().and_then(|total| total.parse().ok()).unwrap_or(1).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_is_known_by_the_start_or_the_end() {
        let start = |bytes: &[u8]| FileFormat::of(0, bytes, 1 << 30);
        assert_eq!(start(b"\x10\x01\0\0\0\0\0\0{\"a\""), FileFormat::Safetensors { header_bytes: 272 });
        assert_eq!(start(b"\x10\x01\0\0\0\0\0\x01{\"a\""), FileFormat::Other);
        assert_eq!(start(b"ARROW1\0\0\xff"), FileFormat::Arrow);
        assert_eq!(start(b"\xff\xff\xff\xff\x78\x01\0\0\x10"), FileFormat::Arrow);
        assert_eq!(start(&[0xff; 64]), FileFormat::Other);
        assert_eq!(start(&[0; 8]), FileFormat::Unknown);
        assert_eq!(FileFormat::of(92, b"....PAR1", 100), FileFormat::Parquet);
        assert_eq!(FileFormat::of(8, b"ARROW1\0\0PAR1", 100), FileFormat::Unknown);
    }

    #[test]
    fn only_numbered_shards_of_a_model_have_others() {
        let names = |name, count| Vec::from_iter(other_shards(name, count).into_iter().map(|shard| shard.name));
        assert_eq!(
            names("m-09-of-11.safetensors", 3),
            ["10", "11", "01"].map(|number| format!("m-{number}-of-11.safetensors"))
        );
        assert_eq!(names("é-1-of-000163.fp16.safetensors", 1), ["é-2-of-000163.fp16.safetensors"]);
        assert_eq!(names("m-4294967295-of-4294967295.safetensors", 1), ["m-0000000001-of-4294967295.safetensors"]);
        assert_eq!(["m-09-of-11.safetensors", "m.safetensors", "m-1-of-x"].map(shard_count), [11, 1, 1]);
        for name in [
            "model.safetensors",
            "data-00000-of-00004.arrow",
            "best-of-3.safetensors",
            "m-1-of-1.safetensors",
            "m-1-of-99999999999.safetensors",
        ] {
            assert_eq!(names(name, 8), [""; 0], "{name}");
        }
    }
}
