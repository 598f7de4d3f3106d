//! Follow-up work after a batch is applied. Followers drop effects unless a variant says otherwise.
//!
//! A lost effect is harmless, because a scan finds the same work again
//! ([`crate::read::free_orphans`], [`crate::read::dead_segments`], [`crate::read::sessions`]).

use pando_types::{InodeId, SegmentId, SessionId, ShardId};

/// Work for the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// No session holds this orphan: propose a `Reclaim`.
    OrphanFree(InodeId),
    /// No file refers to this segment: delete the object, then propose `ForgetSegments`.
    SegmentDead(SegmentId),
    /// A client has registered: watch its keep-alives.
    SessionOpened(SessionId),
    /// A session has ended, so the orphans that it held are free.
    SessionClosed(SessionId),
    /// A split has created this shard. Every node of the old shard starts a replica of it.
    Split(ShardId),
    /// This directory is very large: propose a `Fragment`. Repeated after every 1024 new entries.
    DirectoryLarge(InodeId),
    /// The shard map has changed. Every replica loads it, not only the leader.
    ShardMapChanged,
    /// A directory is detached: propose `Purge` until it is gone.
    Detached,
}
