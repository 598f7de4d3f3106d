//! Tests of retries and sessions against a mock server with scripted failures.

use std::collections::HashMap;
use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pando_rpc::{Access, Handler, RpcServer};
use pando_types::attr::FileKind;
use pando_types::caller::Caller;
use pando_types::command::NewNode;
use pando_types::epoch::{Generation, MapEpoch};
use pando_types::request::{
    ApplyChange, FileRequest, GetAttr, InodeQuery, InodeRead, Partial, Query, Request, RequestMessage, Response,
    ResponseMessage, StatusRequest,
};
use pando_types::{Envelope, ErrorKind, NodeId, OpId, Reply, SessionId, SlotId, Timestamp};

use pando_types::shard_map::ShardMap;

use super::*;
use crate::retry;

/// How the mock server treats one change.
#[derive(Debug, Clone)]
enum Action {
    /// Applies the change and answers.
    Answer,
    /// Applies the change and never answers.
    LoseAnswer,
    /// Answers with this error.
    Fail(ErrorKind),
    /// Holds the change back for this many milliseconds.
    HoldBack(u64),
    /// Ends all sessions and does not apply the change.
    EndSessions,
}

/// A server that follows a script, and deduplicates op ids as the engine does.
struct MockServer {
    script: Mutex<Vec<Action>>,
    state: Mutex<MockState>,
    sessions_opened: AtomicUsize,
    map: Mutex<Option<ShardMap>>,
}

#[derive(Default)]
struct MockState {
    seen: Vec<OpId>,
    epochs: Vec<MapEpoch>,
    replies: HashMap<OpId, Reply>,
    effects: u64,
    live: Vec<SessionId>,
}

impl MockServer {
    fn change(&self, epoch: MapEpoch, envelope: Envelope) -> Option<Result<Response, FsError>> {
        let action = {
            let mut script = self.script.lock().unwrap();
            if script.is_empty() { Action::Answer } else { script.remove(0) }
        };
        let mut state = self.state.lock().unwrap();
        state.seen.push(envelope.op);
        state.epochs.push(epoch);
        if let Action::EndSessions = action {
            state.live.clear();
        }
        if let Action::Fail(kind) = action {
            return Some(Err(FsError { kind, errno: Errno::EIO, detail: "as scripted".into() }));
        }
        if let Action::HoldBack(wait_ms) = action {
            return Some(Err(FsError::held_back(wait_ms, "as scripted")));
        }
        if !state.live.contains(&envelope.op.session) {
            return Some(Ok(Response::Reply(Reply::Stale)));
        }
        let known = state.replies.get(&envelope.op).cloned();
        let reply = known.unwrap_or_else(|| {
            state.effects += 1;
            let reply = Reply::Inode(file(state.effects));
            state.replies.insert(envelope.op, reply.clone());
            reply
        });
        match action {
            Action::LoseAnswer => None,
            _ => Some(Ok(Response::Reply(reply))),
        }
    }
}

impl Handler for MockServer {
    fn handle(&self, _: Caller, message: RequestMessage) -> impl Future<Output = ResponseMessage> + Send {
        let result = match message.request {
            Request::Status(StatusRequest::ReadShardMap(_)) => {
                Some(Ok(Response::ShardMap(self.map.lock().unwrap().clone().unwrap())))
            }
            Request::File(FileRequest::OpenSession(_)) => {
                let id = SessionId(1 + self.sessions_opened.fetch_add(1, Ordering::Relaxed) as u64);
                self.state.lock().unwrap().live.push(id);
                Some(Ok(Response::Session(id)))
            }
            Request::File(FileRequest::CloseSession(close)) => {
                self.state.lock().unwrap().live.retain(|session| *session != close.session);
                Some(Ok(Response::Done))
            }
            Request::File(FileRequest::ApplyChange(ApplyChange { envelope, .. })) => {
                self.change(message.epoch, envelope)
            }
            Request::Read(InodeRead { inode, query: Query::GetAttr(GetAttr), .. }) => {
                Some(Ok(Response::Attr(Partial::whole(file(inode.0)))))
            }
            _ => Some(Err(FsError::bug("not in this test"))),
        };
        async move {
            match result {
                Some(result) => ResponseMessage { generation: Generation(7), ..ResponseMessage::new(result) },
                None => std::future::pending().await,
            }
        }
    }
}

fn file(inode: u64) -> Attr {
    Attr {
        inode: InodeId(inode),
        kind: FileKind::File,
        mode: 0o644,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: 0,
        allocated: 0,
        atime: Timestamp(0),
        mtime: Timestamp(0),
        ctime: Timestamp(0),
        version: 0,
    }
}

struct Setup {
    mock: Arc<MockServer>,
    server: RpcServer,
    meta: Meta,
}

fn quick() -> RetryPolicy {
    RetryPolicy { deadline: Duration::from_secs(3), attempt: Duration::from_millis(200), ..RetryPolicy::default() }
}

async fn serve(script: &[Action]) -> (Arc<MockServer>, RpcServer) {
    let mock = Arc::new(MockServer {
        script: Mutex::new(script.to_vec()),
        state: Mutex::default(),
        sessions_opened: AtomicUsize::new(0),
        map: Mutex::new(None),
    });
    let server = RpcServer::bind("127.0.0.1:0", Access::Loopback, mock.clone()).await.unwrap();
    *mock.map.lock().unwrap() = Some(ShardMap::single(NodeId(1), server.address().to_string()));
    (mock, server)
}

async fn setup(script: &[Action]) -> Setup {
    let (mock, server) = serve(script).await;
    let meta = Meta::connect(&server.address().to_string(), quick()).await.unwrap();
    Setup { mock, server, meta }
}

fn create(name: &str) -> Create {
    Create {
        parent: InodeId::ROOT,
        name: FileName::new(name.as_bytes()).unwrap(),
        node: NewNode::File,
        mode: 0o666,
        umask: 0o022,
        uid: 0,
        gid: 0,
    }
}

#[tokio::test]
async fn transient_failures_are_retried_with_the_same_op_id() {
    let script = [
        Action::Fail(ErrorKind::Throttled(30)),
        Action::Fail(ErrorKind::Unavailable),
        Action::LoseAnswer,
        Action::LoseAnswer,
    ];
    let s = setup(&script).await;
    let began = Instant::now();
    s.meta.create(create("x")).await.unwrap();
    assert!(began.elapsed() >= Duration::from_millis(30), "the throttle delay is kept");
    let state = s.mock.state.lock().unwrap();
    assert_eq!(state.seen.len(), 5);
    assert!(state.seen.iter().all(|op| *op == state.seen[0]), "{:?}", state.seen);
    assert_eq!(state.effects, 1, "a lost answer must not make it happen twice");
}

#[tokio::test]
async fn held_back_changes_outlast_the_deadline_and_are_applied_once() {
    let waits = vec![Action::HoldBack(200); 16];
    let (unsent, lost) = tokio::join!(setup(&waits), setup(&waits));
    lost.mock.script.lock().unwrap().insert(0, Action::LoseAnswer);
    tokio::try_join!(unsent.meta.create(create("x")), lost.meta.create(create("x"))).unwrap();

    let (unsent, lost) = (unsent.mock.state.lock().unwrap(), lost.mock.state.lock().unwrap());
    assert_eq!((unsent.effects, lost.effects), (1, 1));
    assert!(lost.seen.iter().all(|op| *op == lost.seen[0]), "a change that may be applied keeps its op id");
}

#[tokio::test]
async fn a_held_back_change_gives_up_its_op_id() {
    let (mock, server) = serve(&[Action::HoldBack(1)]).await;
    let meta = Meta::connect(&server.address().to_string(), RetryPolicy::default()).await.unwrap();
    meta.create(create("x")).await.unwrap();
    let state = mock.state.lock().unwrap();
    assert!(state.seen[0].sequence < state.seen[1].sequence, "{:?}", state.seen);
}

#[tokio::test]
async fn a_refusal_is_not_retried() {
    let s = setup(&[Action::Fail(ErrorKind::Corrupt)]).await;
    assert_eq!(s.meta.create(create("x")).await.unwrap_err().kind, ErrorKind::Corrupt);
    assert_eq!(s.mock.state.lock().unwrap().seen.len(), 1);
}

#[tokio::test]
async fn a_redirect_is_followed_with_the_new_epoch() {
    let (new, new_server) = serve(&[]).await;
    let mut map = new.map.lock().unwrap().clone().unwrap();
    map.epoch = MapEpoch(9);
    let s = setup(&[Action::Fail(ErrorKind::Redirect(Box::new(map)))]).await;
    // The session was opened with the old server, and its shard moves with its sessions.
    new.state.lock().unwrap().live.push(SessionId(1));
    s.meta.create(create("x")).await.unwrap();
    assert_eq!(new.state.lock().unwrap().epochs, [MapEpoch(9)]);
    assert_eq!(new.state.lock().unwrap().seen, s.mock.state.lock().unwrap().seen);
    drop(new_server);
}

#[tokio::test]
async fn a_stale_session_is_replaced_and_the_change_made() {
    let s = setup(&[Action::Answer, Action::EndSessions]).await;
    s.meta.create(create("x")).await.unwrap();
    let first = s.meta.segment_id(InodeId::ROOT).await.unwrap();
    s.meta.create(create("y")).await.unwrap();
    assert_eq!(s.mock.sessions_opened.load(Ordering::Relaxed), 2);
    assert_eq!(s.mock.state.lock().unwrap().effects, 2);
    assert_ne!(s.meta.segment_id(InodeId::ROOT).await.unwrap().session, first.session);
}

#[tokio::test]
async fn unknown_outcome_is_an_error_unless_the_change_is_repeatable() {
    let s = setup(&[Action::LoseAnswer, Action::EndSessions, Action::LoseAnswer, Action::EndSessions]).await;
    let error = s.meta.create(create("x")).await.unwrap_err();
    assert_eq!((error.kind, error.errno), (ErrorKind::Unavailable, Errno::EIO));
    assert_eq!(s.mock.state.lock().unwrap().effects, 1, "not made again under another op id");
    // A setattr is repeatable, so it is sent again in the new session.
    s.meta.setattr(InodeId::ROOT, AttrChange::default(), None).await.unwrap();
}

#[tokio::test]
async fn segments_of_an_ended_session_are_not_committed() {
    let s = setup(&[]).await;
    let id = s.meta.segment_id(InodeId::ROOT).await.unwrap();
    s.mock.script.lock().unwrap().push(Action::EndSessions);
    s.meta.create(create("x")).await.unwrap();
    let file = pando_types::command::FileCommit {
        inode: InodeId(5),
        cut: None,
        punch: Vec::new(),
        content: pando_types::command::CommitContent::Extents(Vec::new()),
        size: 1,
        change: AttrChange::default(),
        base: None,
        moved: false,
        changed: None,
    };
    let segments = vec![pando_types::command::NewSegment { id, length: 1 }];
    let error = s.meta.commit(Commit { files: vec![file], segments }).await.unwrap_err();
    assert_eq!(error.errno, Errno::EIO);
    assert_eq!(s.mock.state.lock().unwrap().effects, 1);
}

#[tokio::test]
async fn an_outage_ends_in_eio_within_the_deadline() {
    let s = setup(&[]).await;
    s.server.shutdown().await;
    let policy = RetryPolicy { deadline: Duration::from_millis(300), ..quick() };
    let connection = s.meta.connection();
    let began = Instant::now();
    let mut message = connection.message(GetAttr.of(InodeId(3)));
    let deadline = Instant::now() + policy.deadline;
    let error: FsError = retry::call(
        (&connection.router, &connection.leases, &connection.held_back),
        SlotId(0),
        &mut message,
        &policy,
        deadline,
        None,
    )
    .await
    .unwrap_err()
    .into();
    assert_eq!(error.errno, Errno::EIO);
    assert!(began.elapsed() < Duration::from_secs(2));
}

#[tokio::test]
async fn the_generation_is_learned_from_answers() {
    let s = setup(&[]).await;
    s.meta.getattr(InodeId(3)).await.unwrap();
    assert_eq!(s.meta.connection().router.generation(), Generation(7));
}

#[tokio::test]
async fn many_changes_at_once_stay_in_the_window() {
    // On a busy machine a quick attempt to open the session would time out, and open a second one.
    let patient = RetryPolicy { deadline: Duration::from_secs(120), attempt: Duration::from_secs(60), ..quick() };
    let (mock, server) = serve(&[]).await;
    let meta = Meta::connect(&server.address().to_string(), patient).await.unwrap();
    let s = Setup { mock, server, meta };
    let calls = (0..3000).map(|n| {
        let meta = s.meta.clone();
        async move { meta.create(create(&format!("{n}"))).await.unwrap() }
    });
    futures::future::join_all(calls).await;
    let state = s.mock.state.lock().unwrap();
    assert_eq!(state.effects, 3000);
    assert_eq!(s.mock.sessions_opened.load(Ordering::Relaxed), 1, "many first operations open one session");
}

#[tokio::test]
async fn change_after_a_shutdown_opens_no_session() {
    let s = setup(&[]).await;
    s.meta.create(create("first")).await.unwrap();
    s.meta.close().await;
    s.meta.create(create("second")).await.unwrap();
    s.meta.shut_down().await;
    s.meta.create(create("late")).await.unwrap_err();
    assert_eq!(s.mock.state.lock().unwrap().live, []);
}

#[tokio::test]
async fn shutdown_closes_a_session_that_is_being_opened() {
    let s = setup(&[]).await;
    // The create is polled first, so its request for a session is under way.
    let (_, ()) = tokio::join!(biased; s.meta.create(create("racing")), async { s.meta.shut_down().await });
    assert_eq!(s.mock.sessions_opened.load(Ordering::Relaxed), 1);
    assert_eq!(s.mock.state.lock().unwrap().live, []);
}
