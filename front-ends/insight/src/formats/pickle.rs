//! Reads the opcodes of a pickle as data. Nothing is imported or called.
//!
//! Not here: what the values mean (`tensors.rs`). Invariants: the work is linear in the input. A
//! value is a number, a slice of the input, or a position in a table, so nothing is nested or
//! copied.

use std::collections::HashMap;
use std::io;

use super::{FileDescription, invalid, tensors, unsupported};

/// The opcodes of a pickle, which bound its memory. A tensor takes about 30.
const OPCODES_MAX: usize = 4 << 20;
/// Longer texts are neither keys, names of classes nor paths.
const TEXT_BYTES_MAX: usize = 512;
/// An object has few fields, so only its first children are searched for a key.
const FIELDS_MAX: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum PickleItem<'a> {
    Number(u64),
    /// The bits of a number with a fraction.
    Real(u64),
    Text(&'a [u8]),
    /// A class or function, without its module.
    Global(&'a [u8]),
    Node(usize),
    Other,
}

impl PickleItem<'_> {
    pub fn number(self) -> Option<u64> {
        if let PickleItem::Number(number) = self { Some(number) } else { None }
    }
}

/// A tuple, list or dictionary, or the result of a call, whose first child has its arguments.
pub(super) struct PickleNode<'a> {
    /// What was called; otherwise empty.
    pub class: &'a [u8],
    /// Each with its key, if that is a text.
    pub children: Vec<(&'a [u8], PickleItem<'a>)>,
}

impl<'a> PickleNode<'a> {
    pub fn child(&self, key: &[u8]) -> Option<PickleItem<'a>> {
        self.children.iter().take(FIELDS_MAX).find(|child| child.0 == key).map(|child| child.1)
    }
}

/// The values of a pickle. They may refer to each other in circles.
pub(super) struct PickleGraph<'a> {
    pub nodes: Vec<PickleNode<'a>>,
    pub root: PickleItem<'a>,
}

impl<'a> PickleGraph<'a> {
    pub fn node(&self, item: PickleItem<'a>) -> Option<&PickleNode<'a>> {
        if let PickleItem::Node(at) = item { self.nodes.get(at) } else { None }
    }

    pub fn nth(&self, item: PickleItem<'a>, position: usize) -> Option<PickleItem<'a>> {
        self.node(item)?.children.get(position).map(|child| child.1)
    }
}

#[derive(Default)]
struct PickleReader<'a> {
    input: &'a [u8],
    stack: Vec<PickleItem<'a>>,
    marks: Vec<usize>,
    memo: HashMap<u64, PickleItem<'a>>,
    nodes: Vec<PickleNode<'a>>,
}

/// The tensors of a pickle of protocol 2 to 5.
pub fn describe(mut bytes: &[u8]) -> io::Result<FileDescription> {
    Ok(tensors::count(&read(&mut bytes)?)?.0)
}

/// Reads one pickle, and leaves the bytes after it in `input`.
pub(super) fn read<'a>(input: &mut &'a [u8]) -> io::Result<PickleGraph<'a>> {
    let mut reader = PickleReader { input, ..Default::default() };
    for _ in 0..OPCODES_MAX {
        let opcode = reader.take(1).map(|opcode| opcode[0]);
        if opcode == Some(b'.') {
            *input = reader.input;
            return Ok(PickleGraph { root: reader.stack.pop().unwrap_or(PickleItem::Other), nodes: reader.nodes });
        }
        opcode.and_then(|opcode| reader.step(opcode)).ok_or_else(|| invalid("its pickle cannot be read"))?;
    }
    Err(unsupported("its pickle is too large"))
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

    fn node(&mut self, class: PickleItem<'a>, items: &[PickleItem<'a>]) -> PickleItem<'a> {
        let class = if let PickleItem::Global(name) = class { name } else { b"" };
        self.nodes.push(PickleNode { class, children: items.iter().map(|item| (b"".as_slice(), *item)).collect() });
        PickleItem::Node(self.nodes.len() - 1)
    }

    /// Adds values to the top of the stack. With a `stride` of 2, each comes after its key.
    fn fill(&mut self, items: &[PickleItem<'a>], stride: usize) -> Option<()> {
        let PickleItem::Node(at) = *self.stack.last()? else { return Some(()) };
        let child = |pair: &[PickleItem<'a>]| match *pair {
            [PickleItem::Text(key), value] => (key, value),
            _ => (b"".as_slice(), pair[stride - 1]),
        };
        self.nodes[at].children.extend(items.chunks_exact(stride).map(child));
        Some(())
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
            b'0' => return self.pop(1).map(drop),
            b'1' => return self.pop_to_mark().map(drop),
            b'a' | b'b' => return self.pop(1).and_then(|items| self.fill(&items, 1)),
            b's' => return self.pop(2).and_then(|items| self.fill(&items, 2)),
            b'e' | 0x90 => return self.pop_to_mark().and_then(|items| self.fill(&items, 1)),
            b'u' => return self.pop_to_mark().and_then(|items| self.fill(&items, 2)),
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
            b'G' => PickleItem::Real(self.number(8)?.swap_bytes()),
            b'U' | b'C' | 0x8c => self.text(1)?,
            b'X' | b'T' | b'B' | 0x8b => self.text(4)?,
            0x8d | 0x8e | 0x96 => self.text(8)?,
            b'N' | 0x88 | 0x89 => Other,
            b'c' => self.line().and_then(|_| self.line()).map(Global)?,
            0x93 => self.pop(2).map(|names| if let Text(name) = names[1] { Global(name) } else { Other })?,
            b')' | b']' | b'}' | 0x8f => self.node(Other, &[]),
            b't' | b'l' | b'd' | 0x91 => self.pop_to_mark().map(|items| self.node(Other, &items))?,
            0x85..=0x87 => self.pop(usize::from(opcode - 0x84)).map(|items| self.node(Other, &items))?,
            b'R' | 0x81 => self.pop(2).map(|call| self.node(call[0], &call[1..]))?,
            0x92 => self.pop(3).map(|call| self.node(call[0], &call[1..]))?,
            _ => return None,
        };
        self.stack.push(item);
        Some(())
    }
}
