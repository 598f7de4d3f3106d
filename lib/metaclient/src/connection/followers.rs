//! Spreads the reads that any replica may answer over the replicas of their shard.
//!
//! Invariant: a silent follower costs one wait a minute, and never an error.

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use pando_metrics::{CLIENT, Wait, request_kind};
use pando_types::request::{RequestMessage, Response};
use pando_types::{ErrorKind, FeatureLevel, FsError, SlotId};

use super::ClusterConnection;
use crate::retry;

/// A busy follower holds a read back sooner than this.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);
/// A read that followers have held back so often goes to the leader.
const ATTEMPTS_MAX: usize = 8;

pub(crate) struct Followers {
    turn: AtomicUsize,
}

impl Default for Followers {
    fn default() -> Followers {
        // The clients of a job send the same requests in the same order.
        Followers { turn: AtomicUsize::new(RandomState::new().hash_one(()) as usize) }
    }
}

impl ClusterConnection {
    /// Returns `None` if the leader must be asked.
    pub(crate) fn ask_follower<'a>(
        &'a self,
        slot: SlotId,
        message: &'a RequestMessage,
    ) -> BoxFuture<'a, Option<Result<Response, FsError>>> {
        Box::pin(Wait::Metadata.during(async move {
            if self.router.level() < FeatureLevel::COPIES {
                return None;
            }
            for _ in 0..ATTEMPTS_MAX {
                let turn = self.followers.turn.fetch_add(1, Ordering::Relaxed);
                let address = self.router.follower(slot, turn)?;
                let sent = Instant::now();
                let answer = retry::call_once(&self.router, &self.leases, &address, message, ANSWER_TIME_MAX).await;
                CLIENT.metadata_calls.add(request_kind(&message.request)?, sent.elapsed());
                let error = match answer {
                    Err(error) if error.kind != ErrorKind::User => error,
                    answer => return Some(answer),
                };
                if let ErrorKind::Throttled(after_ms) = error.kind {
                    tokio::time::sleep(retry::held_back_wait(after_ms)).await;
                    continue;
                }
                tracing::debug!(address, %error, "a follower does not answer a read; asking the leader");
                self.router.avoided.add(&address, sent);
                return None;
            }
            None
        }))
    }
}
