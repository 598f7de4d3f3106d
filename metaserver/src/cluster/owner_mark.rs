//! The mark that each node keeps in the object store, and by which a recovery retires a node.
//!
//! Not here: renewing it, and comparing it with the data directory's (`server/ownership.rs`).

use pando_segments::{SegmentError, Store};
use pando_types::{Format, NodeId};
use serde::{Deserialize, Serialize};

const VERSION: u8 = Format::OwnerMark.only().number;
/// No random id has these letters.
const RETIRED_ID: &str = "retired";
/// A directory's mark may be ahead of the store's, and it may renew it at this very moment.
const RENEWALS_SKIPPED: u32 = 16;

/// A mark, as TOML.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnerMark {
    version: u8,
    /// Counts the renewals.
    pub number: u32,
    /// Random, so that two copies that count to the same number have different marks.
    pub id: String,
    /// The node's address, unless it has stopped cleanly.
    pub running_at: Option<String>,
}

impl OwnerMark {
    pub fn new(number: u32, id: String, running_at: Option<String>) -> OwnerMark {
        OwnerMark { version: VERSION, number, id, running_at }
    }

    /// The mark of a node that the cluster continues without. To 0.2.0 it is that of another copy.
    pub fn retired(last: Option<&OwnerMark>) -> OwnerMark {
        OwnerMark::new(last.map_or(0, |mark| mark.number).saturating_add(RENEWALS_SKIPPED), RETIRED_ID.into(), None)
    }

    pub fn is_retired(&self) -> bool {
        self.id == RETIRED_ID
    }

    pub async fn stored(store: &Store, node: NodeId) -> Result<Option<OwnerMark>, SegmentError> {
        Ok(store.owner_mark(node).await?.and_then(|bytes| OwnerMark::parse(&bytes)))
    }

    /// A damaged mark counts as none.
    pub fn parse(bytes: &[u8]) -> Option<OwnerMark> {
        toml::from_slice(bytes).ok()
    }

    pub fn to_text(&self) -> String {
        toml::to_string(self).expect("these keys have a form in TOML")
    }
}
