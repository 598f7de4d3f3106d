//! The state machine of one shard: deterministic, synchronous, and pure except for its store.
//!
//! [`Engine::apply`] takes log entries, writes one batch, and returns replies and effects.
//! Not here: consensus, clocks, randomness, sockets, and performing an [`Effect`].
//! Invariant: the same entries give the same stored bytes, however they are batched.

pub mod access;
pub mod digest;
pub mod effect;
pub mod engine;
pub mod error;
pub mod fsck;
pub mod intent_locks;
pub mod keys;
pub mod kv;
pub mod merge;
pub mod read;

mod ops;
mod txn;

pub use effect::Effect;
pub use engine::{Applied, ComputedBatch, Engine, rehearse};
pub use error::{Corrupt, EngineError, ReadError};
pub use fsck::fsck;
pub use intent_locks::IntentLocks;
pub use kv::{Batch, Kv, KvError, View};
