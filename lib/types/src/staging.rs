//! The location of a staging folder, `HOST:PATH#ID`, as shard 0 records it for a session.
//!
//! A session that may have lost staged segments keeps its record, with `lost#ID` as location. No
//! reader waits for such a session, but `checkpoint prune` still looks for its segments. The record
//! ends when an audit has found all of them in the store.

use crate::limits::STAGED_PLACE_BYTES_MAX;

/// No host and path look like this, because they have a colon.
const LOST_PREFIX: &str = "lost#";

/// The part of a location that stays when the folder moves.
pub fn folder_id(location: &str) -> &str {
    location.rsplit_once('#').map_or(location, |(_, id)| id)
}

/// What replaces a location after a loss. The same folder may still change the record.
pub fn lost_location(location: &str) -> String {
    let mut lost = format!("{LOST_PREFIX}{}", folder_id(location));
    lost.truncate(lost.floor_char_boundary(STAGED_PLACE_BYTES_MAX));
    lost
}

pub fn is_lost(location: &str) -> bool {
    location.starts_with(LOST_PREFIX)
}
