//! Fragmented directories: which fragment holds which name.
//!
//! Not here: moving the names (engine, metaserver); see docs/internals/fragments.md.
//! Invariant: a name has one home at any time. It moves from the directory to a fragment, never
//! back.

use serde::{Deserialize, Serialize};

use crate::attr::FileKind;
use crate::hash::fnv1a;
use crate::ids::InodeId;
use crate::name::FileName;

/// A position between the sorted names of a directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Cut {
    /// Before all names.
    Start,
    /// Directly after this name.
    After(FileName),
    /// After all names.
    End,
}

impl Cut {
    /// Whether a name is before this position.
    pub fn covers(&self, name: &FileName) -> bool {
        match self {
            Cut::Start => false,
            Cut::After(last) => name <= last,
            Cut::End => true,
        }
    }
}

/// The map of a fragmented directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fragments {
    /// The fragments, at least one; a hash of the name chooses among them.
    pub parts: Vec<InodeId>,
    /// Names before this position are in the fragments. The others are in the directory itself.
    pub moved: Cut,
}

impl Fragments {
    /// The fragment or directory that holds a name, or would hold it if it existed.
    pub fn home(&self, directory: InodeId, name: &FileName) -> InodeId {
        if self.moved.covers(name) { self.part(name).unwrap_or(directory) } else { directory }
    }

    /// The fragment that a name belongs to.
    pub fn part(&self, name: &FileName) -> Option<InodeId> {
        // The upper half of the product depends on every bit of the hash.
        let mixed = fnv1a(name.as_bytes()).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let at = mixed.checked_rem(self.parts.len() as u64)?;
        self.parts.get(at as usize).copied()
    }
}

/// A dentry that moves from a directory to a fragment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedName {
    pub name: FileName,
    pub inode: InodeId,
    pub kind: FileKind,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn name(text: &str) -> FileName {
        FileName::new(text.as_bytes()).expect("a valid name")
    }

    #[test]
    fn cut_is_ordered_between_names() {
        let cut = Cut::After(name("m"));
        assert!(cut.covers(&name("a")) && cut.covers(&name("m")) && !cut.covers(&name("m1")));
        assert!(Cut::Start < cut && cut < Cut::After(name("m1")) && cut < Cut::End);
        assert!(!Cut::Start.covers(&name("a")) && Cut::End.covers(&name("\u{ff}")));
    }

    #[test]
    fn name_hash_is_even_and_stable() {
        let fragments = Fragments { parts: (10..26).map(InodeId).collect(), moved: Cut::After(name("rank-5")) };
        let mut counts: BTreeMap<InodeId, u32> = BTreeMap::new();
        for n in 0..16_000 {
            *counts
                .entry(fragments.part(&name(&format!("rank-{n:06}.pt"))).expect("the map has fragments"))
                .or_default() += 1;
        }
        assert_eq!(counts.len(), 16);
        assert!(counts.values().all(|count| (800..1200).contains(count)), "{counts:?}");
        let golden = ["a", "b", "model.safetensors"].map(|text| fragments.part(&name(text)).map(|id| id.0));
        assert_eq!(golden, [Some(13), Some(23), Some(15)], "the hash is a stored format");
        assert_eq!(fragments.home(InodeId(1), &name("z")), InodeId(1));
        assert_eq!(Some(fragments.home(InodeId(1), &name("a"))), fragments.part(&name("a")));
        assert_eq!(Fragments { parts: Vec::new(), moved: Cut::End }.home(InodeId(1), &name("a")), InodeId(1));
    }
}
