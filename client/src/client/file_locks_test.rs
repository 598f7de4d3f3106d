//! Tests which locks are granted locally, against a mock shard that records its requests.

use std::collections::VecDeque;

use pando_metaclient::RetryPolicy;
use pando_rpc::{Access, Handler, RpcServer};
use pando_segments::{Store, StoreConfig};
use pando_types::caller::Caller;
use pando_types::file_lock::{Flavour, LAST_BYTE, Lock, LockChange, LockReply, Owner};
use pando_types::request::{
    ApplyChange, FileRequest, Recalled, Request, RequestMessage, Response, ResponseMessage, StatusRequest,
};
use pando_types::shard_map::ShardMap;
use pando_types::{Command, NodeId, Reply, SessionId};
use tempfile::TempDir;
use tokio::sync::Notify;

use super::*;
use crate::file_locks::Locking;

const FILE: InodeId = InodeId(70);
const SESSION: SessionId = SessionId(4);

/// A shard with scripted replies.
#[derive(Default)]
struct MockShard {
    map: Mutex<Option<ShardMap>>,
    replies: Mutex<VecDeque<LockReply>>,
    requests: Mutex<Vec<LockChange>>,
    recalled: Notify,
}

impl Handler for MockShard {
    async fn handle(&self, _: Caller, message: RequestMessage) -> ResponseMessage {
        let answer = match message.request {
            Request::Status(StatusRequest::ReadShardMap(_)) => Response::ShardMap(self.map.lock().clone().unwrap()),
            Request::File(FileRequest::OpenSession(_)) => Response::Session(SESSION),
            Request::File(FileRequest::PollRecalls(_)) => {
                let recalled = tokio::time::timeout(Duration::from_secs(1), self.recalled.notified()).await;
                let file_locks = recalled.map(|()| vec![FILE]).unwrap_or_default();
                Response::Recalled(Recalled { file_locks, ..Recalled::default() })
            }
            Request::File(FileRequest::ApplyChange(ApplyChange { envelope, .. })) => match envelope.command {
                Command::Lock { change, .. } => {
                    let is_take = matches!(change, LockChange::Take(_));
                    self.requests.lock().push(change);
                    let reply = if is_take { self.replies.lock().pop_front() } else { None };
                    Response::Reply(reply.map_or(Reply::Done, Reply::Lock))
                }
                _ => Response::Done,
            },
            _ => Response::Done,
        };
        ResponseMessage::new(Ok(answer))
    }
}

struct Setup {
    shard: Arc<MockShard>,
    client: Client,
    _server: RpcServer,
    _store: TempDir,
}

async fn setup(replies: Vec<LockReply>) -> Setup {
    let shard = Arc::new(MockShard { replies: Mutex::new(replies.into()), ..MockShard::default() });
    let server = RpcServer::bind("127.0.0.1:0", Access::Loopback, shard.clone()).await.unwrap();
    *shard.map.lock() = Some(ShardMap::single(NodeId(1), server.address().to_string()));
    let folder = tempfile::tempdir().unwrap();
    let url = format!("file://{}", folder.path().display());
    let store = Store::open(&StoreConfig { url, s3_endpoint: None, cluster: "c".into() }).await.unwrap();
    let meta = Meta::connect(&server.address().to_string(), RetryPolicy::default()).await.unwrap();
    Setup { shard, client: Client::new(meta, store, &ClientConfig::default()), _server: server, _store: folder }
}

fn home() -> LockReply {
    LockReply::Home { session: SESSION, locks: Some(Vec::new()) }
}

fn byte(id: u64, at: u64) -> Lock {
    let owner = Owner { session: SessionId::LEADER, id };
    Lock { owner, flavour: Flavour::Range, start: at, end: at, exclusive: true, pid: 9 }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_are_granted_locally_until_a_recall() {
    let s = setup(vec![home(), LockReply::Taken(SESSION)]).await;
    let locks = s.client.locks();
    assert_eq!(locks.take(FILE, byte(1, 0)).await, Ok(Locking::Held { anew: true }));
    for at in 1..50 {
        assert_eq!(locks.take(FILE, byte(2, at)).await, Ok(Locking::Held { anew: false }));
        assert_eq!(locks.take(FILE, byte(1, at)).await, Ok(Locking::Blocked(byte(2, at))));
        assert_eq!(locks.blocker(FILE, byte(1, at)).await, Ok(Some(byte(2, at))));
        locks.release(FILE, Lock { end: LAST_BYTE, ..byte(2, 0) }).await.unwrap();
    }
    assert_eq!(*s.shard.requests.lock(), [LockChange::Take(byte(1, 0))]);
    // After a recall, the client hands its locks back and asks the shard for each further one.
    s.shard.recalled.notify_one();
    while s.shard.requests.lock().len() < 2 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(locks.take(FILE, byte(1, 5)).await, Ok(Locking::Held { anew: true }));
    locks.release(FILE, byte(1, 0)).await.unwrap();
    let (back, third) = (LockChange::HandBack(vec![byte(1, 0)]), LockChange::Take(byte(1, 5)));
    assert_eq!(s.shard.requests.lock()[1..], [back, third, LockChange::Release(byte(1, 0))]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadlock_is_refused_and_release_wakes_the_waiter() {
    let s = setup(vec![home()]).await;
    let locks = s.client.locks().clone();
    for id in [1, 2] {
        locks.take(FILE, byte(id, id)).await.unwrap();
    }
    let waiting = tokio::spawn({
        let locks = locks.clone();
        async move { locks.wait(FILE, byte(1, 2), byte(2, 2), true).await }
    });
    let is_waiting = || {
        let mut waits = locks.waits.lock();
        let cycle = waits.begin(byte(2, 0).owner, [byte(1, 0).owner].into());
        cycle.map(|number| waits.end(number)).is_none()
    };
    while !is_waiting() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let refused = locks.wait(FILE, byte(2, 1), byte(1, 1), true).await.unwrap_err();
    assert_eq!(refused.errno, Errno::EDEADLK);
    locks.release(FILE, byte(2, 2)).await.unwrap();
    waiting.await.unwrap().unwrap();
    assert_eq!(locks.take(FILE, byte(1, 2)).await, Ok(Locking::Held { anew: false }));
}
