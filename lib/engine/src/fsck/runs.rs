//! Remembers the inodes that the pass has met in the current slot, so that checking their dentries
//! needs no read.
//!
//! Files that were created together have consecutive ids and one parent, and take one run.
//! Invariant: there are at most [`RUNS_MAX`] runs. The dentry of any other inode costs a read.

use pando_types::{FileKind, InodeId};

use crate::keys::inode::Head;

/// 32 MiB at most.
const RUNS_MAX: usize = 1 << 20;

/// The part of an inode that its dentries are checked against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LinkFacts {
    pub kind: FileKind,
    pub nlink: u32,
    pub parent: InodeId,
}

impl From<Head> for LinkFacts {
    fn from(head: Head) -> LinkFacts {
        LinkFacts { kind: head.kind, nlink: head.nlink, parent: head.parent }
    }
}

struct Run {
    first: u64,
    last: u64,
    facts: LinkFacts,
}

#[derive(Default)]
pub(super) struct InodeRuns(Vec<Run>);

impl InodeRuns {
    /// Ids must be added in ascending order.
    pub fn add(&mut self, id: InodeId, facts: LinkFacts) {
        if let Some(run) = self.0.last_mut() {
            debug_assert!(run.last < id.0, "the pass meets inodes in the order of their ids");
            if run.last + 1 == id.0 && run.facts == facts {
                run.last = id.0;
                return;
            }
        }
        if self.0.len() < RUNS_MAX {
            self.0.push(Run { first: id.0, last: id.0, facts });
        }
    }

    pub fn find(&self, id: InodeId) -> Option<LinkFacts> {
        let run = self.0.get(self.0.partition_point(|run| run.last < id.0))?;
        (run.first <= id.0).then_some(run.facts)
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_ends_at_a_gap_and_at_other_facts() {
        let file_in = |parent| LinkFacts { kind: FileKind::File, nlink: 1, parent: InodeId(parent) };
        let mut runs = InodeRuns::default();
        for (id, parent) in [(5, 1), (6, 1), (7, 2), (9, 2)] {
            runs.add(InodeId(id), file_in(parent));
        }
        let parents: Vec<_> = (4..=10).map(|id| runs.find(InodeId(id)).map(|facts| facts.parent.0)).collect();
        assert_eq!(parents, [None, Some(1), Some(1), Some(2), None, Some(2), None]);
        assert_eq!(runs.0.len(), 3);
    }
}
