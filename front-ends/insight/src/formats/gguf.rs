//! GGUF, the format of llama.cpp: keys with values, and then a list of the tensors.

use std::io::{self, BufReader, Read, Seek, SeekFrom};

use serde_json::{Map, Value};

use super::{FileDescription, cut_short, invalid, unsupported};
use crate::limits::GGUF_HEADER_BYTES_MAX;

/// Longer texts are templates and vocabularies, which say nothing in a table.
const TEXT_BYTES_MAX: u64 = 200;
/// No more keys would fit into a note.
const KEYS_MAX: usize = 200;
const DIMENSIONS_MAX: u64 = 8;
const DEFAULT_ALIGNMENT: u64 = 32;
const TEXT: u64 = 8;
const LIST: u64 = 9;

/// The number and name of each type of tensor, and the elements and bytes of its blocks.
const TYPES: [(u64, &str, u64, u64); 32] = [
    (0, "F32", 1, 4),
    (1, "F16", 1, 2),
    (2, "Q4_0", 32, 18),
    (3, "Q4_1", 32, 20),
    (6, "Q5_0", 32, 22),
    (7, "Q5_1", 32, 24),
    (8, "Q8_0", 32, 34),
    (9, "Q8_1", 32, 36),
    (10, "Q2_K", 256, 84),
    (11, "Q3_K", 256, 110),
    (12, "Q4_K", 256, 144),
    (13, "Q5_K", 256, 176),
    (14, "Q6_K", 256, 210),
    (15, "Q8_K", 256, 292),
    (16, "IQ2_XXS", 256, 66),
    (17, "IQ2_XS", 256, 74),
    (18, "IQ3_XXS", 256, 98),
    (19, "IQ1_S", 256, 50),
    (20, "IQ4_NL", 32, 18),
    (21, "IQ3_S", 256, 110),
    (22, "IQ2_S", 256, 82),
    (23, "IQ4_XS", 256, 136),
    (24, "I8", 1, 1),
    (25, "I16", 1, 2),
    (26, "I32", 1, 4),
    (27, "I64", 1, 8),
    (28, "F64", 1, 8),
    (29, "IQ1_M", 256, 56),
    (30, "BF16", 1, 2),
    (34, "TQ1_0", 256, 54),
    (35, "TQ2_0", 256, 66),
    (39, "MXFP4", 32, 17),
];

struct GgufHeader<R> {
    input: R,
    position: u64,
    size: u64,
}

/// Fails also if the file is shorter than its header says.
pub fn describe(file: &mut (impl Read + Seek), size: u64) -> io::Result<FileDescription> {
    file.seek(SeekFrom::Start(0))?;
    let mut header = GgufHeader { input: BufReader::new(file), position: 0, size };
    header.skip(4)?;
    if !matches!(header.number(4)?, 2 | 3) {
        return Err(unsupported("its version or byte order is not known"));
    }
    let tensors = header.number(8)?;
    let keys = header.number(8)?;
    let mut metadata = Map::new();
    for _ in 0..keys {
        let key = header.text()?;
        let kind = header.number(4)?;
        if let Some((key, value)) = key.zip(header.value(kind)?)
            && metadata.len() < KEYS_MAX
        {
            metadata.insert(key, value);
        }
    }
    let mut description = FileDescription::of_no_tensors();
    let mut data_bytes = 0;
    for _ in 0..tensors {
        data_bytes = header.tensor(&mut description)?.max(data_bytes);
    }
    let alignment = metadata.get("general.alignment").and_then(Value::as_u64).unwrap_or(DEFAULT_ALIGNMENT);
    let start = header.position.checked_next_multiple_of(alignment).ok_or_else(|| invalid("its alignment is 0"))?;
    if data_bytes > size.saturating_sub(start) {
        return Err(cut_short());
    }
    Ok(FileDescription { metadata: Some(metadata.into()), ..description })
}

impl<R: Read> GgufHeader<R> {
    fn next(&mut self, length: u64) -> io::Result<io::Take<&mut R>> {
        self.position = self.position.saturating_add(length);
        if self.position > self.size {
            return Err(cut_short());
        }
        if self.position > GGUF_HEADER_BYTES_MAX {
            return Err(unsupported("its header is too large"));
        }
        Ok(self.input.by_ref().take(length))
    }

    fn skip(&mut self, length: u64) -> io::Result<()> {
        io::copy(&mut self.next(length)?, &mut io::sink()).map(drop)
    }

    fn number(&mut self, width: u64) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.next(width)?.read_exact(&mut bytes[..width as usize])?;
        Ok(u64::from_le_bytes(bytes))
    }

    /// `None` for a long one.
    fn text(&mut self) -> io::Result<Option<String>> {
        let length = self.number(8)?;
        if length > TEXT_BYTES_MAX {
            return self.skip(length).map(|()| None);
        }
        let mut bytes = Vec::new();
        self.next(length)?.read_to_end(&mut bytes)?;
        Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// `None` for a list or a long text.
    fn value(&mut self, kind: u64) -> io::Result<Option<Value>> {
        Ok(Some(match kind {
            0 => self.number(1)?.into(),
            1 => (self.number(1)? as i8).into(),
            2 => self.number(2)?.into(),
            3 => (self.number(2)? as i16).into(),
            4 => self.number(4)?.into(),
            5 => (self.number(4)? as i32).into(),
            6 => f32::from_bits(self.number(4)? as u32).into(),
            7 => (self.number(1)? != 0).into(),
            TEXT => return Ok(self.text()?.map(Value::from)),
            LIST => return self.skip_list().map(|()| None),
            10 => self.number(8)?.into(),
            11 => (self.number(8)? as i64).into(),
            12 => f64::from_bits(self.number(8)?).into(),
            _ => return Err(invalid("a value has no known type")),
        }))
    }

    fn skip_list(&mut self) -> io::Result<()> {
        let kind = self.number(4)?;
        let count = self.number(8)?;
        if kind == LIST {
            return Err(unsupported("it has a list of lists"));
        }
        (0..count).try_for_each(|_| self.value(kind).map(drop))
    }

    /// Adds a tensor. Returns where its bytes end, or begin if its type is not known.
    fn tensor(&mut self, description: &mut FileDescription) -> io::Result<u64> {
        self.text()?;
        let dimensions = self.number(4)?;
        if dimensions > DIMENSIONS_MAX {
            return Err(invalid("a tensor has an impossible shape"));
        }
        let shape: Vec<u64> = (0..dimensions).map(|_| self.number(8)).collect::<io::Result<_>>()?;
        let number = self.number(4)?;
        let offset = self.number(8)?;
        let known = TYPES.iter().find(|kind| kind.0 == number);
        let (_, name, block_elements, block_bytes) = known.copied().unwrap_or((number, "other", 1, 0));
        let elements = description.add_tensor(name, shape)?;
        Ok((elements / block_elements).saturating_mul(block_bytes).saturating_add(offset))
    }
}
