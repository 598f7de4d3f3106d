//! The store of a node: on disk for a server, in memory for a simulated node.
//!
//! It is an enum, not a type parameter, so that the server is compiled once and the simulation runs
//! the same code.

use super::mem::{MemKv, MemView};
use super::rocks::{RocksKv, RocksView};
use super::{Batch, Kv, KvError, Record, ScanVisitor, View};

/// Either store.
pub enum AnyKv {
    Rocks(RocksKv),
    Mem(MemKv),
}

/// A view of an [`AnyKv`].
pub enum AnyView<'a> {
    Rocks(RocksView<'a>),
    Mem(MemView),
}

impl AnyKv {
    /// About how much room the keys of `[from, to)` take. Reads none of them from a disk.
    pub fn approximate_bytes(&self, from: &[u8], to: &[u8]) -> u64 {
        match self {
            AnyKv::Rocks(kv) => kv.approximate_bytes(from, to),
            AnyKv::Mem(kv) => kv.bytes(from, to),
        }
    }

    /// The write error after which the store must be opened again, if there was one.
    pub fn failure(&self) -> Option<&str> {
        match self {
            AnyKv::Rocks(kv) => kv.failure(),
            AnyKv::Mem(_) => None,
        }
    }
}

impl Kv for AnyKv {
    type View<'a> = AnyView<'a>;

    fn view(&self) -> AnyView<'_> {
        match self {
            AnyKv::Rocks(kv) => AnyView::Rocks(kv.view()),
            AnyKv::Mem(kv) => AnyView::Mem(kv.view()),
        }
    }

    fn write(&self, batch: Batch) -> Result<(), KvError> {
        match self {
            AnyKv::Rocks(kv) => kv.write(batch),
            AnyKv::Mem(kv) => kv.write(batch),
        }
    }

    fn flush(&self) -> Result<(), KvError> {
        match self {
            AnyKv::Rocks(kv) => kv.flush(),
            AnyKv::Mem(kv) => kv.flush(),
        }
    }
}

impl View for AnyView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        match self {
            AnyView::Rocks(view) => view.get(key),
            AnyView::Mem(view) => view.get(key),
        }
    }

    fn multi_get(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Vec<u8>>>, KvError> {
        match self {
            AnyView::Rocks(view) => view.multi_get(keys),
            AnyView::Mem(view) => view.multi_get(keys),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), KvError> {
        match self {
            AnyView::Rocks(view) => view.scan(from, to, visit),
            AnyView::Mem(view) => view.scan(from, to, visit),
        }
    }

    fn scan_uncached(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), KvError> {
        match self {
            AnyView::Rocks(view) => view.scan_uncached(from, to, visit),
            AnyView::Mem(view) => view.scan_uncached(from, to, visit),
        }
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Record>, KvError> {
        match self {
            AnyView::Rocks(view) => view.last(from, to),
            AnyView::Mem(view) => view.last(from, to),
        }
    }
}
