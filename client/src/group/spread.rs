//! The pure policy by which an owner arranges the askers of the same blocks in a tree.
//!
//! Invariants: a redirect leads to an earlier asker. Of those who pass blocks on, a relay gets at
//! most [`FAN_OUT`] from its rack and [`RACK_FAN_OUT`] from others.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;

use pando_types::cache_group::MemberId;
use pando_types::cache_group::message::{BlockRequest, PieceId, PieceRange, RetryCause};

use super::flights::Stage;

/// An owner is busy when it sends the same blocks to this many.
pub(super) const FAN_OUT: u32 = 4;
const RACK_FAN_OUT: u32 = 3;
/// The relays that one list remembers. They serve four times as many askers.
const RELAYS_MAX: usize = 4096;
/// Beyond this number, a tree is dropped as soon as its owner has sent the blocks.
const TREES_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct SpreadTrees {
    trees: HashMap<(PieceId, Range<u32>), SpreadTree>,
    redirects: u64,
}

#[derive(Default)]
struct SpreadTree {
    sending: u32,
    /// The owner has been busy with these blocks.
    is_hot: bool,
    is_idle: bool,
    /// The first asker of each rack, for the first ones of further racks.
    rack_heads: Relays,
    racks: HashMap<u64, Relays>,
}

/// Askers with the number of others that they may still get, the earliest first.
#[derive(Default)]
struct Relays(VecDeque<(MemberId, u32)>);

impl Relays {
    fn choose(&mut self, asker: Option<MemberId>) -> Option<MemberId> {
        let (id, left) = self.0.pop_front_if(|(id, _)| Some(*id) != asker)?;
        match asker {
            // Those who pass nothing on would use up the tree, so they take turns.
            None => self.0.push_back((id, left)),
            Some(_) if left > 1 => self.0.push_front((id, left - 1)),
            Some(_) => {}
        }
        Some(id)
    }
}

impl SpreadTrees {
    /// The asker's relay and position. With `None` the owner sends, and then calls [`Self::sent`].
    pub fn place(&mut self, request: &BlockRequest) -> Option<(MemberId, u64)> {
        let tree = self.trees.entry((request.range.piece, request.range.blocks())).or_default();
        if request.retry == Some(RetryCause::RelayFailed) {
            // The other relays are as old, and have probably dropped the blocks too.
            *tree = SpreadTree { sending: tree.sending, ..SpreadTree::default() };
        }
        let Some(relay) = tree.add(request) else {
            tree.sending += 1;
            return None;
        };
        self.redirects += 1;
        Some((relay, Stage::AT_OWNER.0 + self.redirects))
    }

    pub fn sent(&mut self, range: PieceRange) {
        let is_full = self.trees.len() > TREES_MAX;
        let key = (range.piece, range.blocks());
        let tree = self.trees.get_mut(&key).expect("a tree stays while its owner sends");
        tree.sending -= 1;
        if tree.sending == 0 && (!tree.is_hot || is_full) {
            self.trees.remove(&key);
        }
    }

    /// Drops the trees that have had no asker since the last call.
    pub fn drop_idle(&mut self) {
        self.trees.retain(|_, tree| tree.sending > 0 || !std::mem::replace(&mut tree.is_idle, true));
    }
}

impl SpreadTree {
    fn add(&mut self, request: &BlockRequest) -> Option<MemberId> {
        let is_busy = self.sending >= FAN_OUT;
        let may_redirect = request.retry.is_none();
        self.is_hot |= is_busy;
        self.is_idle = false;
        let rack = self.racks.entry(request.rack).or_default();
        let near = if may_redirect && self.is_hot { rack.choose(request.relay) } else { None };
        if rack.0.len() < RELAYS_MAX {
            rack.0.extend(request.relay.map(|id| (id, FAN_OUT)));
        }
        if near.is_some() {
            return near;
        }
        let far = if may_redirect && is_busy { self.rack_heads.choose(request.relay) } else { None };
        if self.rack_heads.0.len() < RELAYS_MAX {
            self.rack_heads.0.extend(request.relay.map(|id| (id, RACK_FAN_OUT)));
        }
        far
    }
}

#[cfg(test)]
mod spread_test;
