//! Finds the tensors in a pickle by reading its opcodes as data. Nothing is imported or called.
//!
//! Invariants: the work is linear in the input. A value is a number, a slice of the input, or the
//! position of a short tuple in a table, so nothing is nested or copied.

use std::collections::{HashMap, HashSet};
use std::io;

use super::{FileDescription, invalid};

/// Longer tuples are neither shapes nor the arguments of a tensor.
const TUPLE_ITEMS_MAX: usize = 16;
/// The opcodes of a pickle, which bound its memory. A tensor takes about 30.
const OPCODES_MAX: usize = 4 << 20;
/// Longer texts are neither keys of storages nor names of classes.
const TEXT_BYTES_MAX: usize = 128;

/// PyTorch's names of storages and types, and those of safetensors.
const TYPES: [(&str, &str, &str); 14] = [
    ("DoubleStorage", "float64", "F64"),
    ("FloatStorage", "float32", "F32"),
    ("HalfStorage", "float16", "F16"),
    ("BFloat16Storage", "bfloat16", "BF16"),
    ("LongStorage", "int64", "I64"),
    ("IntStorage", "int32", "I32"),
    ("ShortStorage", "int16", "I16"),
    ("CharStorage", "int8", "I8"),
    ("ByteStorage", "uint8", "U8"),
    ("BoolStorage", "bool", "BOOL"),
    ("ComplexFloatStorage", "complex64", "C64"),
    ("", "uint16", "U16"),
    ("", "float8_e4m3fn", "F8_E4M3"),
    ("", "float8_e5m2", "F8_E5M2"),
];

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum PickleItem<'a> {
    Number(u64),
    Text(&'a [u8]),
    /// A class or function, without its module.
    Global(&'a [u8]),
    Tuple(usize),
    Other,
}

#[derive(Default)]
struct PickleReader<'a> {
    input: &'a [u8],
    stack: Vec<PickleItem<'a>>,
    marks: Vec<usize>,
    memo: HashMap<u64, PickleItem<'a>>,
    tuples: Vec<Vec<PickleItem<'a>>>,
    /// Storage, offset and shape of each tensor, so that tied weights count once.
    seen: HashSet<(PickleItem<'a>, PickleItem<'a>, Vec<u64>)>,
    description: FileDescription,
}

/// The tensors of a pickle of protocol 2 to 5.
pub fn describe(bytes: &[u8]) -> io::Result<FileDescription> {
    let mut reader = PickleReader { input: bytes, description: FileDescription::of_no_tensors(), ..Default::default() };
    for _ in 0..OPCODES_MAX {
        match reader.take(1).map(|opcode| opcode[0]) {
            Some(b'.') => return Ok(reader.description),
            opcode => {
                opcode.and_then(|opcode| reader.step(opcode)).ok_or_else(|| invalid("its pickle cannot be read"))?
            }
        }
    }
    Err(invalid("its pickle is too large"))
}

impl<'a> PickleReader<'a> {
    fn take(&mut self, length: u64) -> Option<&'a [u8]> {
        self.input.split_off(..usize::try_from(length).ok()?)
    }

    fn number(&mut self, width: u64) -> Option<u64> {
        Some(self.take(width)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn text(&mut self, width: u64) -> Option<PickleItem<'a>> {
        let length = self.number(width)?;
        self.take(length)
            .map(|text| if text.len() <= TEXT_BYTES_MAX { PickleItem::Text(text) } else { PickleItem::Other })
    }

    fn line(&mut self) -> Option<&'a [u8]> {
        let length = self.input.iter().position(|byte| *byte == b'\n')?;
        self.take(length as u64 + 1).map(|line| &line[..length.min(TEXT_BYTES_MAX)])
    }

    fn pop(&mut self, count: usize) -> Option<Vec<PickleItem<'a>>> {
        Some(self.stack.split_off(self.stack.len().checked_sub(count)?))
    }

    fn pop_to_mark(&mut self) -> Option<Vec<PickleItem<'a>>> {
        let mark = self.marks.pop()?;
        self.pop(self.stack.len().checked_sub(mark)?)
    }

    fn tuple(&mut self, items: Vec<PickleItem<'a>>) -> PickleItem<'a> {
        if items.len() > TUPLE_ITEMS_MAX {
            return PickleItem::Other;
        }
        self.tuples.push(items);
        PickleItem::Tuple(self.tuples.len() - 1)
    }

    fn remember(&mut self, key: u64) -> Option<()> {
        self.memo.insert(key, *self.stack.last()?);
        Some(())
    }

    /// The opcodes are those of Python's `pickletools`. `None` for damage or an unknown one.
    fn step(&mut self, opcode: u8) -> Option<()> {
        use PickleItem::{Global, Number, Other, Text};
        let item = match opcode {
            0x80 => return self.take(1).map(drop),
            0x95 => return self.take(8).map(drop),
            b'(' => {
                self.marks.push(self.stack.len());
                return Some(());
            }
            b'q' | b'r' => return self.number(if opcode == b'q' { 1 } else { 4 }).and_then(|key| self.remember(key)),
            0x94 => return self.remember(self.memo.len() as u64),
            b'0' | b'a' | b'b' => return self.pop(1).map(drop),
            b's' => return self.pop(2).map(drop),
            b'1' | b'e' | b'u' | 0x90 => return self.pop_to_mark().map(drop),
            // A persistent id stays the tuple that it is.
            b'Q' => return Some(()),
            b'h' | b'j' => {
                self.number(if opcode == b'h' { 1 } else { 4 }).and_then(|key| self.memo.get(&key).copied())?
            }
            b'2' => *self.stack.last()?,
            b'K' => Number(self.number(1)?),
            b'M' => Number(self.number(2)?),
            b'J' => self.number(4).map(|number| if number >> 31 == 0 { Number(number) } else { Other })?,
            0x8a => match self.number(1)? {
                length if length <= 8 && self.input.get(length.max(1) as usize - 1)? >> 7 == 0 => {
                    Number(self.number(length)?)
                }
                length => self.take(length).map(|_| Other)?,
            },
            b'G' => self.take(8).map(|_| Other)?,
            b'U' | b'C' | 0x8c => self.text(1)?,
            b'X' | b'T' | b'B' | 0x8b => self.text(4)?,
            0x8d | 0x8e | 0x96 => self.text(8)?,
            b'N' | b']' | b'}' | 0x88 | 0x89 | 0x8f => Other,
            b'c' => self.line().and_then(|_| self.line()).map(Global)?,
            0x93 => self.pop(2).map(|names| if let Text(name) = names[1] { Global(name) } else { Other })?,
            b')' => self.tuple(Vec::new()),
            b't' => self.pop_to_mark().map(|items| self.tuple(items))?,
            0x85..=0x87 => self.pop(usize::from(opcode - 0x84)).map(|items| self.tuple(items))?,
            b'l' | b'd' | 0x91 => self.pop_to_mark().map(|_| Other)?,
            0x81 => self.pop(2).map(|_| Other)?,
            0x92 => self.pop(3).map(|_| Other)?,
            b'R' => self.pop(2).and_then(|call| self.note_call(call[0], call[1])).map(|()| Other)?,
            _ => return None,
        };
        self.stack.push(item);
        Some(())
    }

    fn items(&self, item: PickleItem<'a>) -> Option<&[PickleItem<'a>]> {
        if let PickleItem::Tuple(at) = item { Some(&self.tuples[at]) } else { None }
    }

    /// The arguments of a tensor are its storage, offset and shape, and in version 3 its type.
    fn note_call(&mut self, function: PickleItem<'a>, arguments: PickleItem<'a>) -> Option<()> {
        let has_type = match function {
            PickleItem::Global(b"_rebuild_tensor" | b"_rebuild_tensor_v2" | b"_rebuild_qtensor") => false,
            PickleItem::Global(b"_rebuild_tensor_v3") => true,
            _ => return Some(()),
        };
        let arguments = self.items(arguments)?;
        let storage = self.items(*arguments.first()?)?;
        let PickleItem::Global(name) = *(if has_type { arguments.get(6) } else { storage.get(1) })? else {
            return None;
        };
        let name = str::from_utf8(name).ok().filter(|name| !name.is_empty())?;
        let kind = TYPES.iter().find(|names| name == names.0 || name == names.1).map_or(name, |names| names.2);
        let length = |item: &PickleItem<'_>| if let PickleItem::Number(length) = item { Some(*length) } else { None };
        let shape: Vec<u64> = self.items(*arguments.get(2)?)?.iter().map(length).collect::<Option<_>>()?;
        let identity = (*storage.get(2)?, arguments[1], shape.clone());
        if self.seen.insert(identity) { self.description.add_tensor(kind, shape).ok() } else { Some(()) }
    }
}
