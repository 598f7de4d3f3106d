//! The store of a node, whichever it is: on disk for a server, in memory for a simulated node.
//!
//! Not generic, so that what stands on a node's store is compiled once and the simulation runs the very code of a server.

use super::mem::{MemKv, MemView};
use super::rocks::{RocksKv, RocksView};
use super::{Batch, Kv, KvError, Record, View, Visit};

/// See the module.
pub enum AnyKv {
    /// On disk.
    Rocks(RocksKv),
    /// In memory.
    Mem(MemKv),
}

/// A picture of an [`AnyKv`].
pub enum AnyView<'a> {
    /// Of one on disk.
    Rocks(RocksView<'a>),
    /// Of one in memory.
    Mem(MemView),
}

impl AnyKv {
    /// Why it takes no more changes until it is opened anew, if so.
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

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        match self {
            AnyView::Rocks(view) => view.scan(from, to, visit),
            AnyView::Mem(view) => view.scan(from, to, visit),
        }
    }

    fn scan_uncached(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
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
