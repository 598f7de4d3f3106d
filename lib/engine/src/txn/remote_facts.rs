//! The other shards' part of a cross-shard change: facts they reported, steps they must apply.
//!
//! Invariant: the engine never reads or writes another shard's records. A missing fact becomes a
//! `Want`.

use std::collections::BTreeMap;

use pando_types::intent::{Fact, Step};
use pando_types::{FileKind, FileName, Fragments, InodeId, ShardId, SlotId};

use crate::error::Corrupt;
use crate::keys::inode::{self, Head};

/// Empty unless the current command is inside a `Decide`.
#[derive(Default)]
pub(crate) struct RemoteFacts {
    names: BTreeMap<(InodeId, FileName), Option<(InodeId, FileKind)>>,
    inodes: BTreeMap<InodeId, Option<Head>>,
    maps: BTreeMap<InodeId, Fragments>,
    new: BTreeMap<SlotId, InodeId>,
    shards: BTreeMap<SlotId, ShardId>,
    steps: Vec<Step>,
}

impl RemoteFacts {
    /// Indexes the facts that the participants have reported.
    pub fn new(reported: &[(ShardId, Vec<Fact>)]) -> Result<RemoteFacts, Corrupt> {
        let mut remote = RemoteFacts::default();
        for (shard, facts) in reported {
            for fact in facts {
                if let Some(slot) = remote.insert(fact)? {
                    remote.shards.insert(slot, *shard);
                }
            }
        }
        Ok(remote)
    }

    fn insert(&mut self, fact: &Fact) -> Result<Option<SlotId>, Corrupt> {
        let slot = match fact {
            Fact::Name { parent, name, entry } => {
                self.names.insert((*parent, name.clone()), *entry);
                parent.slot()
            }
            Fact::Inode { inode, record } => {
                let known = record.as_ref().map(|record| Head::decode(record)).transpose()?;
                if let Some((head, tail)) = &known {
                    self.maps.extend(inode::map(head, tail)?.map(|map| (*inode, map)));
                }
                self.inodes.insert(*inode, known.map(|(head, _)| head));
                inode.slot()
            }
            Fact::NewDirectory(inode) => {
                self.new.insert(inode.slot(), *inode);
                inode.slot()
            }
            Fact::Generation(_) => return Ok(None),
        };
        Ok(Some(slot))
    }

    /// A dentry. `None` if it was not reported, `Some(None)` if it does not exist.
    pub fn name(&self, parent: InodeId, name: &FileName) -> Option<Option<(InodeId, FileKind)>> {
        self.names.get(&(parent, name.clone())).copied()
    }

    /// An inode. `None` if it was not reported, `Some(None)` if it does not exist.
    pub fn inode(&self, inode: InodeId) -> Option<Option<Head>> {
        self.inodes.get(&inode).copied()
    }

    /// The fragment map of a reported directory.
    pub fn map(&self, directory: InodeId) -> Option<&Fragments> {
        self.maps.get(&directory)
    }

    /// The local copy of a reported inode, so that the reply can show the change.
    pub fn inode_mut(&mut self, inode: InodeId) -> Option<&mut Head> {
        self.inodes.get_mut(&inode).and_then(Option::as_mut)
    }

    /// The id that a participant has reserved for a new directory in a slot.
    pub fn new_directory(&self, slot: SlotId) -> Option<InodeId> {
        self.new.get(&slot).copied()
    }

    /// Adds a step for a participant.
    pub fn step(&mut self, step: Step) {
        self.steps.push(step);
    }

    /// The steps of each participant, in the order in which they were added.
    pub fn into_steps(self, reported: &[(ShardId, Vec<Fact>)]) -> Result<Vec<(ShardId, Vec<Step>)>, Corrupt> {
        let mut all: BTreeMap<ShardId, Vec<Step>> = reported.iter().map(|(shard, _)| (*shard, Vec::new())).collect();
        for step in self.steps {
            let shard = self.shards.get(&step.slot());
            let steps = shard.and_then(|shard| all.get_mut(shard));
            let unasked = || Corrupt(format!("a change has a step for unprepared slot {}", step.slot()));
            steps.ok_or_else(unasked)?.push(step);
        }
        Ok(all.into_iter().collect())
    }
}
