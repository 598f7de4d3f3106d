//! Merges the polls of the shards that one node leads into one request.
//!
//! Each shard's loop hands in its poll and waits for its own answer, as if it were alone. A shard
//! that fails here polls by itself until it has found its leader again.
//!
//! Invariant: a poll is only answered by a request that was sent after it was handed in.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use pando_types::limits::{DELEGATION_TTL_MS, OPEN_RANGES_MAX, SHARDS_PER_REQUEST_MAX};
use pando_types::request::{
    Answer, InodeRange, NodeRecalls, PollNode, PollRecalls, Recalled, RequestMessage, ShardPoll,
};
use pando_types::{Errno, ErrorKind, FsError, MapEpoch, SessionId, ShardId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::ClusterConnection;
use crate::retry;

/// How long a request waits for the shards that are still acting on the last answer.
const GATHER_TIME_MAX: Duration = Duration::from_millis(20);
/// The task of a node ends after this long without a poll.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);
/// No shard waits longer for its answer.
const ANSWER_TIME_MAX: Duration = Duration::from_millis(DELEGATION_TTL_MS);

/// What has become of a shard's poll.
pub(crate) enum Merged {
    Answered(Recalled),
    /// The shard map has changed, so the poll may belong to another node.
    Rerouted,
    Failed,
}

/// The tasks that poll the nodes, by session and address.
#[derive(Default)]
pub(crate) struct NodePollers(Mutex<HashMap<(SessionId, String), mpsc::Sender<WaitingPoll>>>);

/// Each shard's loop has at most one.
struct WaitingPoll {
    request: PollRecalls,
    answer: oneshot::Sender<Merged>,
}

struct NodePoller {
    connection: Weak<ClusterConnection>,
    session: SessionId,
    address: String,
    handed_in: mpsc::Receiver<WaitingPoll>,
    waiting: BTreeMap<ShardId, WaitingPoll>,
    /// The number of the last answer, and the polls that the node remembers with it.
    remembered: Option<(u64, BTreeMap<ShardId, ShardPoll>)>,
}

impl NodePollers {
    pub(crate) async fn poll(
        &self,
        connection: &Arc<ClusterConnection>,
        address: String,
        request: PollRecalls,
    ) -> Merged {
        let (answer, answered) = oneshot::channel();
        self.hand_in(connection, address, WaitingPoll { request, answer });
        answered.await.unwrap_or(Merged::Failed)
    }

    fn hand_in(&self, connection: &Arc<ClusterConnection>, address: String, poll: WaitingPoll) {
        let mut pollers = self.0.lock();
        pollers.retain(|_, poller| !poller.is_closed());
        let poller = pollers.entry((poll.request.session, address)).or_insert_with_key(|(session, address)| {
            let (sender, handed_in) = mpsc::channel(SHARDS_PER_REQUEST_MAX);
            let poller = NodePoller {
                connection: Arc::downgrade(connection),
                session: *session,
                address: address.clone(),
                handed_in,
                waiting: BTreeMap::new(),
                remembered: None,
            };
            connection.workers.spawn("node-poller", poller.run());
            sender
        });
        // If the task has just ended, the poll fails.
        let _ = poller.try_send(poll);
    }
}

impl NodePoller {
    async fn run(mut self) {
        while self.gather().await {
            let Some(connection) = self.connection.upgrade() else { return };
            // Read first: a node refuses ranges that an older map has given to the wrong shards.
            let epoch = connection.router.epoch();
            let polls = self.polls(&connection);
            let request = self.request(&polls);
            let is_first = request.after.is_none();
            let message = RequestMessage { epoch, ..connection.message(request) };
            let call =
                retry::call_once(&connection.router, &connection.leases, &self.address, &message, ANSWER_TIME_MAX);
            let answer = tokio::select! {
                biased;
                answer = call => answer.and_then(NodeRecalls::from_response),
                // The node would hold this request for a second, which the newcomer cannot wait.
                Some(poll) = self.handed_in.recv(), if !is_first => {
                    self.waiting.insert(poll.request.shard, poll);
                    continue;
                }
            };
            match answer {
                Ok(answer) => self.distribute(answer, polls),
                Err(error) if error == FsError::user(Errno::EAGAIN) && !is_first => {}
                Err(error) => self.fail(&connection, epoch, error),
            }
        }
    }

    /// Waits for a poll, and briefly for those of the last request. Returns false if none comes.
    async fn gather(&mut self) -> bool {
        self.waiting.retain(|_, poll| !poll.answer.is_closed());
        if self.waiting.is_empty() {
            let Ok(Some(poll)) = timeout(IDLE_TIME_MAX, self.handed_in.recv()).await else { return false };
            self.waiting.insert(poll.request.shard, poll);
        }
        let deadline = Instant::now() + GATHER_TIME_MAX;
        loop {
            while let Ok(poll) = self.handed_in.try_recv() {
                self.waiting.insert(poll.request.shard, poll);
            }
            let has_all = |polls: &BTreeMap<_, _>| polls.keys().all(|shard| self.waiting.contains_key(shard));
            if self.remembered.as_ref().is_some_and(|(_, polls)| has_all(polls)) {
                return true;
            }
            let Ok(Some(poll)) = timeout_at(deadline, self.handed_in.recv()).await else { return true };
            self.waiting.insert(poll.request.shard, poll);
        }
    }

    /// The waiting polls, with the files that are open now.
    fn polls(&self, connection: &ClusterConnection) -> BTreeMap<ShardId, ShardPoll> {
        let open = connection.recall_handler.current().map(|handler| handler.open_inodes()).unwrap_or_default();
        let mut ranges: HashMap<ShardId, BTreeSet<InodeRange>> = HashMap::new();
        for inode in open {
            ranges.entry(connection.router.shard(inode.slot())).or_default().insert(InodeRange::of(inode));
        }
        let poll = |WaitingPoll { request, .. }: &WaitingPoll| {
            let open_ranges = Vec::from_iter(ranges.remove(&request.shard).unwrap_or_default());
            let open_ranges = Some(open_ranges).filter(|ranges| ranges.len() <= OPEN_RANGES_MAX);
            let PollRecalls { shard, listener, open, session: _ } = request.clone();
            (shard, ShardPoll { shard, listener, open, open_ranges })
        };
        self.waiting.values().map(poll).collect()
    }

    /// Leaves out what the node remembers. It forgets that with this request, whatever comes of it.
    fn request(&mut self, polls: &BTreeMap<ShardId, ShardPoll>) -> PollNode {
        let remembered = self.remembered.take().filter(|(_, known)| known.keys().eq(polls.keys()));
        let (after, known) = remembered.map_or((None, BTreeMap::new()), |(number, known)| (Some(number), known));
        let shards = polls.values().filter(|poll| known.get(&poll.shard) != Some(poll)).cloned().collect();
        PollNode { session: self.session, after, shards }
    }

    fn distribute(&mut self, answer: NodeRecalls, mut polls: BTreeMap<ShardId, ShardPoll>) {
        let NodeRecalls { number, has_projects, recalls, failed } = answer;
        let mut recalls = BTreeMap::from_iter(recalls);
        failed.iter().for_each(|shard| drop(polls.remove(shard)));
        for (shard, WaitingPoll { request, answer }) in std::mem::take(&mut self.waiting) {
            let recalled = recalls.remove(&shard).unwrap_or_else(|| Recalled::nothing(request.listener));
            let merged = match polls.contains_key(&shard) {
                true => Merged::Answered(Recalled { has_projects, ..recalled }),
                false => Merged::Failed,
            };
            // The shard's loop may have given up.
            let _ = answer.send(merged);
        }
        self.remembered = Some((number, polls));
    }

    /// `epoch` is that of the request.
    fn fail(&mut self, connection: &ClusterConnection, epoch: MapEpoch, error: FsError) {
        tracing::debug!(address = self.address, %error, "cannot poll a node for recalls");
        if let ErrorKind::Redirect(map) = error.kind {
            connection.router.adopt(*map);
        }
        let is_rerouted = connection.router.epoch() != epoch;
        for poll in std::mem::take(&mut self.waiting).into_values() {
            let _ = poll.answer.send(if is_rerouted { Merged::Rerouted } else { Merged::Failed });
        }
    }
}
