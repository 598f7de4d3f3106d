//! Finds the neighbours of a file that was reached through a symbolic link.
//!
//! Hugging Face's cache names each file by its hash. A model is a directory of links to them, and
//! only the links say which shards belong together.
//! Invariant: these are hints for prefetching. A wrong one costs requests, and nothing else.

use pando_types::{Attr, FileKind, FileName, InodeId};

use super::Namespace;
use crate::cache::recent::Recent;

/// Enough for the shards of a few large models.
const LINKS_MAX: usize = 1024;
const SHARD_SUFFIXES: [&[u8]; 2] = [b".safetensors", b".parquet"];

/// The links that were read last, by the last component of their targets.
pub(super) struct LinkedNames(Recent<FileName, InodeId>);

impl LinkedNames {
    pub(super) fn new() -> LinkedNames {
        LinkedNames(Recent::new(LINKS_MAX))
    }

    pub(super) fn record(&self, link: InodeId, target: &[u8]) {
        if let Some(name) = last_component(target) {
            self.0.insert(name, link);
        }
    }
}

fn last_component(target: &[u8]) -> Option<FileName> {
    FileName::new(target.rsplit(|byte| *byte == b'/').next()?).ok()
}

impl Namespace {
    /// The directory and the name by which programs know a shard of a model or dataset. It is slow.
    pub(super) fn shard_name(&self, file: InodeId) -> Option<(InodeId, FileName)> {
        let (directory, name) = self.hints().name(file)?;
        if SHARD_SUFFIXES.iter().any(|suffix| name.as_bytes().ends_with(suffix)) {
            return Some((directory, name));
        }
        self.hints().name(self.shared.linked_names.0.find(&name)?)
    }

    /// Looks up another shard of `file`. If it is a link, its target is taken to lie beside `file`.
    pub(super) async fn find_shard(&self, file: InodeId, directory: InodeId, name: &FileName) -> Option<Attr> {
        let found = self.lookup(directory, name).await.ok()?;
        if found.kind != FileKind::Symlink {
            return Some(found);
        }
        let target = self.readlink(found.inode).await.ok()?;
        self.lookup(self.hints().parent(file)?, &last_component(&target)?).await.ok()
    }
}
