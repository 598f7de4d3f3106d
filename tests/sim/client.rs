//! A simulated client: one session with sequential operations, each retried until it is answered.
//!
//! The client library needs sockets, so it is not used. This client follows the same rules: it may
//! ask any replica, a redirect brings a newer map, an operation keeps its id in all retries, and
//! the session joins each shard that it writes to.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use pando_metaserver::Transport;
use pando_types::request::{
    Answer, ApplyChange, Ask, InodeQuery, InodeRef, JoinSession, KeepAlive, Listener, Located, Lookup, OpenSession,
    PollRecalls, ReadShardMap, Recalled, Request, RequestMessage, Response,
};
use pando_types::shard_map::{ClusterTag, ShardMap};
use pando_types::{
    Command, Envelope, Errno, ErrorKind, FeatureLevel, FileName, Fragments, FsError, Generation, InodeId, MapEpoch,
    NodeId, OpId, Reply, SessionId, ShardId,
};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::net::SimTransport;
use crate::random::Random;
use crate::world::{TIMEOUT, World, address};

/// The number of recent operations whose replies the servers must keep.
const REPLIES_KEPT: usize = 12;
const TRY_TIMEOUT: Duration = Duration::from_secs(3);
const LISTEN_PAUSE: Duration = Duration::from_millis(50);

/// A simulated client with its session.
pub struct Client {
    pub world: Arc<World>,
    pub random: Random,
    name: String,
    transport: SimTransport,
    _alive: watch::Sender<bool>,
    map: ShardMap,
    /// The fragment maps of the directories that the client knows to be fragmented.
    pub maps: BTreeMap<InodeId, Fragments>,
    session: SessionId,
    /// The task that polls all servers for recalls. The client caches nothing.
    _listening: JoinSet<()>,
    joined: BTreeSet<ShardId>,
    /// The highest generation in any answer.
    generation: Generation,
    sequence: u64,
    answered: VecDeque<(Envelope, Reply)>,
}

pub fn name(text: &str) -> FileName {
    FileName::new(text.as_bytes()).unwrap()
}

impl Client {
    pub async fn new(world: &Arc<World>, number: u64) -> Client {
        Client::with_pollers(world, number, 1).await
    }

    /// Divides the shards among `pollers` tasks. A task polls its shards in rounds, so one slow
    /// shard makes it silent for the others. A mount polls each shard by itself.
    pub async fn with_pollers(world: &Arc<World>, number: u64, pollers: u64) -> Client {
        let (alive, is_alive) = watch::channel(true);
        let name = format!("client-{number}");
        let mut client = Client {
            world: world.clone(),
            random: Random::new(world.seed, &name),
            transport: world.net.transport(&name, is_alive),
            name,
            _alive: alive,
            map: world.map().await,
            maps: BTreeMap::new(),
            session: SessionId(0),
            _listening: JoinSet::new(),
            joined: BTreeSet::from([ShardId(0)]),
            generation: Generation::FIRST,
            sequence: 0,
            answered: VecDeque::new(),
        };
        match client.ask(ShardId(0), None, &mut OpenSession { client_key: 0, store_moves: None }.into()).await {
            Ok(Response::Session(session)) => client.session = session,
            other => panic!("{other:?}"),
        }
        for poller in 0..pollers {
            client._listening.spawn(listen(world.clone(), client.transport.clone(), client.session, (poller, pollers)));
        }
        client
    }

    /// Whether a node confirms the session, by a keep-alive or by a poll for recalls.
    pub async fn is_kept_alive_at(&mut self, node: NodeId) -> bool {
        let (shard, session) = (ShardId(0), self.session);
        let kept = self.ask_node(node, KeepAlive { shard, session }).await.is_ok();
        let poll = PollRecalls { shard, session, listener: Listener::default(), open: Vec::new() };
        kept || self.ask_node(node, poll).await.is_ok()
    }

    /// Sends a change without routing it to fragments, and returns the reply. Sometimes also checks
    /// that a retry of an earlier change gets its original reply.
    pub async fn send_change(&mut self, command: Command) -> Reply {
        self.sequence += 1;
        let oldest = self.answered.front().map_or(self.sequence, |(envelope, _)| envelope.op.sequence);
        let op = OpId { session: self.session, sequence: self.sequence };
        let envelope = Envelope { op, acked: oldest, command };
        let reply = self.send_until_answered(envelope.clone(), ApplyChange::first_try(envelope.clone())).await;
        self.world.record(&self.name, &(&envelope.command, &reply));
        // Servers do not record these refusals. That is safe, because a client does not resend a
        // change that was answered.
        let on_record = !matches!((&envelope.command, &reply), (Command::Create(_), Reply::Refused(Errno::EEXIST)))
            && reply != Reply::Refused(Errno::ENOSPC)
            // The snapshot may be deleted before the retry.
            && !matches!(envelope.command, Command::CreateSnapshot { .. });
        if on_record && reply.is_final() {
            self.answered.push_back((envelope, reply.clone()));
        }
        if self.answered.len() > REPLIES_KEPT {
            self.answered.pop_front();
        }
        if self.random.one_in(6) && !self.answered.is_empty() {
            self.retry_one().await;
        }
        reply
    }

    /// Sends a change, and no retry of an earlier change.
    pub async fn change_without_retries(&mut self, command: Command) -> Reply {
        self.sequence += 1;
        self.answered.clear();
        let op = OpId { session: self.session, sequence: self.sequence };
        let envelope = Envelope { op, acked: self.sequence, command };
        self.send_until_answered(envelope.clone(), ApplyChange::first_try(envelope)).await
    }

    /// Sends a change, loses the answer, crashes the leader, and returns the reply to the retry.
    /// Calls `check_applied` before the retry.
    pub async fn change_with_leader_crash(
        &mut self,
        command: Command,
        check_applied: impl AsyncFn(OpId, ShardId),
    ) -> Reply {
        self.sequence += 1;
        self.answered.clear();
        let op = OpId { session: self.session, sequence: self.sequence };
        let envelope = Envelope { op, acked: self.sequence, command };
        let shard = self
            .map
            .shard_of(envelope.command.facts().home.first().expect("the command names an inode").slot())
            .expect("a map has no gaps")
            .id;
        self.join(shard).await;
        self.wait_attached().await;
        let leader = self.world.leader(shard).await;
        self.world.net.cut(&address(leader), &self.name);
        let answer = self.ask_node(leader, ApplyChange::first_try(envelope.clone())).await;
        assert!(answer.is_err(), "the answer should be lost: {answer:?}");
        self.world.crash(leader);
        self.world.net.heal();
        check_applied(op, shard).await;
        let reply = self.send_until_answered(envelope.clone(), ApplyChange::retry(envelope.clone())).await;
        self.world.record(&self.name, &(&envelope.command, &reply));
        let again = self.send_until_answered(envelope.clone(), ApplyChange::retry(envelope)).await;
        assert_eq!(again, reply);
        self.world.start(leader, None).await;
        reply
    }

    /// Waits until the leaders have not changed for some rounds of polling and balancing. A new
    /// leader delays changes until the client has polled it, and a cut link stalls a round.
    async fn wait_attached(&self) {
        let mut before = Vec::new();
        loop {
            let leaders = join_all(self.map.shards.iter().map(|shard| self.world.leader(shard.id))).await;
            if leaders == before {
                return;
            }
            before = leaders;
            tokio::time::sleep(4 * TRY_TIMEOUT).await;
        }
    }

    /// Resends a random answered operation, and asserts that it gets its original reply.
    async fn retry_one(&mut self) {
        let at = self.random.below(self.answered.len() as u64) as usize;
        let (envelope, first) = self.answered[at].clone();
        let again = self.send_until_answered(envelope.clone(), ApplyChange::retry(envelope.clone())).await;
        assert_eq!(again, first, "{}: {:?} got a different reply to its retry", self.name, envelope);
    }

    /// Resends every operation whose reply the servers must still have.
    pub async fn retry_all(&mut self) {
        for (envelope, first) in self.answered.clone() {
            let again = self.send_until_answered(envelope.clone(), ApplyChange::retry(envelope.clone())).await;
            assert_eq!(again, first, "{}: {:?} got a different reply to its retry", self.name, envelope);
        }
    }

    async fn join(&mut self, shard: ShardId) {
        if self.joined.insert(shard) {
            let mut join = JoinSession { shard, session: self.session }.into();
            let joined = self.ask(shard, None, &mut join).await;
            assert!(joined.is_ok() || self.map.is_retired(shard), "{joined:?}");
        }
    }

    async fn send_until_answered(&mut self, envelope: Envelope, request: ApplyChange) -> Reply {
        let mut request = request.into();
        let home = envelope.command.facts().home.first().unwrap_or(InodeId::ROOT);
        loop {
            let shard = self.map.shard_of(home.slot()).expect("a map has no gaps").id;
            self.join(shard).await;
            // Joining may have brought a newer map.
            if self.map.shard_of(home.slot()).is_some_and(|owner| owner.id != shard) {
                continue;
            }
            match self.ask(shard, Some(home), &mut request).await {
                Ok(Response::Reply(reply)) => return reply,
                // The map has changed: another shard may have to be joined.
                Err(FsError { kind: ErrorKind::Redirect(_), .. }) => {}
                Err(FsError { kind: ErrorKind::User, errno, .. }) => return Reply::Refused(errno),
                other => panic!("{}: {envelope:?}: {other:?}", self.name),
            }
        }
    }

    /// Sends a read to the shard of an inode. Returns the errno if the read is refused.
    pub async fn read<R: Ask>(&mut self, of: InodeId, request: R) -> Result<R::Answer, Errno> {
        let mut request = request.into();
        loop {
            let shard = self.map.shard_of(of.slot()).expect("a map has no gaps").id;
            match self.ask(shard, Some(of), &mut request).await {
                Ok(response) => return Ok(Answer::from_response(response).unwrap()),
                Err(FsError { kind: ErrorKind::Redirect(_), .. }) => {}
                Err(FsError { kind: ErrorKind::User, errno, .. }) => return Err(errno),
                Err(error) => panic!("{}: {request:?}: {error:?}", self.name),
            }
        }
    }

    /// Looks up a name at one node. The outer `None` means that the node gave no answer.
    pub async fn lookup_at(&mut self, node: NodeId, parent: InodeId, text: &str) -> Option<Option<InodeId>> {
        match self.ask_node(node, Lookup { name: name(text), in_fragment: false }.of(parent)).await {
            Ok(Response::Located(Located::Inode(InodeRef::Here(attr)))) => Some(Some(attr.inode)),
            Ok(Response::Located(Located::Inode(InodeRef::Elsewhere(inode)))) => Some(Some(inode)),
            Err(FsError { kind: ErrorKind::User, errno: Errno::ENOENT, .. }) => Some(None),
            _ => None,
        }
    }

    /// Asks the replicas of a shard until one answers. Returns a redirect only if the inode `of`
    /// has moved to another shard, or the shard is merged.
    async fn ask(&mut self, shard: ShardId, of: Option<InodeId>, request: &mut Request) -> Result<Response, FsError> {
        let begun = Instant::now();
        let mut hint = self.map.shard(shard).and_then(|shard| shard.leader);
        loop {
            assert!(begun.elapsed() < TIMEOUT, "{}: nobody answers {request:?}", self.name);
            let replicas = self.map.shard(shard).map(|shard| shard.replicas.clone()).unwrap_or_default();
            let node = hint.take().unwrap_or_else(|| *self.random.pick(&replicas));
            let answer = self.ask_node(node, request.clone()).await;
            request.mark_as_retry();
            match answer {
                Ok(response) => return Ok(response),
                Err(error) => match error.kind {
                    ErrorKind::Redirect(map) => {
                        hint = map.shard(shard).and_then(|shard| shard.leader).filter(|leader| *leader != node);
                        let owner = of.and_then(|of| map.shard_of(of.slot())).map_or(shard, |shard| shard.id);
                        if map.epoch > self.map.epoch {
                            self.map = *map;
                            if owner != shard || self.map.is_retired(shard) {
                                return Err(FsError { kind: ErrorKind::Redirect(self.map.clone().into()), ..error });
                            }
                        }
                    }
                    ErrorKind::Unavailable | ErrorKind::Throttled(_) => {}
                    _ => return Err(error),
                },
            }
            tokio::time::sleep(Duration::from_millis(self.random.between(5, 150))).await;
        }
    }

    async fn ask_node(&mut self, node: NodeId, request: impl Into<Request>) -> Result<Response, FsError> {
        let Some(address) = self.map.address_of(node).map(str::to_owned) else {
            return Err(FsError::unavailable("no such node"));
        };
        let (cluster, epoch, generation) = (self.map.cluster, self.map.epoch, self.generation);
        let message = RequestMessage {
            forwarding: None,
            level: FeatureLevel::FIRST,
            cluster,
            epoch,
            generation,
            session: SessionId::LEADER,
            user: None,
            request: request.into(),
            incarnation: Default::default(),
        };
        let answer = self.transport.call(&address, &message, TRY_TIMEOUT).await?;
        self.generation = self.generation.max(answer.generation);
        answer.result
    }
}

/// Polls for recalls. A new leader delays changes for some seconds unless all clients have polled.
async fn listen(world: Arc<World>, transport: SimTransport, session: SessionId, (poller, pollers): (u64, u64)) {
    let ask = async |node: NodeId, epoch, request: Request| {
        let (cluster, generation) = (ClusterTag::UNKNOWN, Generation::FIRST);
        let message = RequestMessage { cluster, epoch, generation, session, ..RequestMessage::unrouted(request) };
        transport.call(&address(node), &message, TRY_TIMEOUT).await?.result
    };
    let mut listeners: BTreeMap<ShardId, Listener> = BTreeMap::new();
    loop {
        for node in world.nodes() {
            let Ok(Response::ShardMap(map)) = ask(node, MapEpoch(0), ReadShardMap.into()).await else { continue };
            let own = map.shards.iter().filter(|shard| u64::from(shard.id.0) % pollers == poller);
            let asked = own.flat_map(|shard| shard.replicas.iter().map(|node| (shard.id, *node)));
            let asked = asked.map(|(shard, node)| {
                let listener = listeners.get(&shard).copied().unwrap_or_default();
                let recalls = PollRecalls { shard, session, listener, open: Vec::new() };
                let answer = ask(node, map.epoch, recalls.into());
                async move { (shard, listener, answer.await) }
            });
            for (shard, before, answer) in join_all(asked).await {
                if let Ok(Response::Recalled(Recalled { attachment, number, .. })) = answer {
                    let dropped = if attachment == before.attachment { number } else { 0 };
                    listeners.insert(shard, Listener { attachment, dropped, ..before });
                }
            }
        }
        tokio::time::sleep(LISTEN_PAUSE).await;
    }
}
