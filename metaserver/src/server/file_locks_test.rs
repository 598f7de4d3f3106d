//! Tests of file locks between several clients of one server.

use pando_types::file_lock::{Flavour, Lock, LockChange, LockReply, Owner};
use pando_types::request::{FindBlocker, Response};

use super::*;

fn byte(id: u64, at: u64) -> Lock {
    let owner = Owner { session: SessionId::LEADER, id };
    Lock { owner, flavour: Flavour::Range, start: at, end: at, exclusive: true, pid: 0 }
}

impl Client {
    async fn take(&self, inode: InodeId, lock: Lock) -> LockReply {
        match self.change(Command::Lock { inode, change: LockChange::Take(lock) }).await {
            Reply::Lock(reply) => reply,
            other => panic!("{other:?}"),
        }
    }

    async fn gets_home(&self, inode: InodeId, lock: Lock) -> bool {
        self.take(inode, lock).await == LockReply::Home { session: self.session, locks: Some(vec![]) }
    }

    /// Attaches, then waits for one poll. Returns the files whose locks are recalled.
    async fn recalls(&self) -> Vec<InodeId> {
        let (mut listener, mut files) = (Listener::default(), Vec::new());
        for _ in 0..2 {
            match self.ask(PollRecalls { shard: ShardId(0), session: self.session, listener, open: Vec::new() }).await {
                Ok(Response::Recalled(recalled)) => {
                    (listener.attachment, files) = (recalled.attachment, recalled.file_locks)
                }
                other => panic!("{other:?}"),
            }
            if !files.is_empty() {
                break;
            }
        }
        files
    }

    async fn wait_for(&self, inode: InodeId, lock: Lock) -> Result<Option<Lock>, Errno> {
        let request = FindBlocker { inode, wanted: lock, wait: true, detect: true };
        let (cluster, epoch, generation) = (ClusterTag::UNKNOWN, self.epoch, Generation::FIRST);
        let message =
            RequestMessage { cluster, epoch, generation, session: self.session, ..RequestMessage::unrouted(request) };
        match self.pool.call(&self.address, &message, Duration::from_secs(20)).await.unwrap().result {
            Ok(Response::Blocker(blocker)) => Ok(blocker),
            Err(error) => Err(error.errno),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_client_recalls_file_locks_from_their_home() {
    let root = tempfile::tempdir().unwrap();
    let (server, a) = start(root.path(), LONG_TTL).await;
    let b = Client::connect(a.address.clone()).await;
    let file = a.make(create(InodeId::ROOT, "f", NewNode::File)).await.inode;
    assert!(a.gets_home(file, byte(1, 0)).await);
    let answers = async {
        assert_eq!(a.recalls().await, [file]);
        let back = LockChange::HandBack(vec![byte(1, 0)]);
        assert_eq!(a.change(Command::Lock { inode: file, change: back }).await, Reply::Done);
    };
    let (taken, ()) = tokio::join!(b.take(file, byte(2, 1)), answers);
    assert_eq!(taken, LockReply::Taken(b.session));
    let before = server.applied();
    assert_eq!(b.take(file, byte(2, 0)).await, LockReply::Blocked(byte(1, 0).of(a.session)));
    assert_eq!(server.applied(), before, "a refusal costs no log entry");
    // Each client waits for the other. The second one gets EDEADLK.
    let second = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let told = b.wait_for(file, byte(2, 0)).await;
        let release = LockChange::Release(byte(2, 1));
        assert_eq!(b.change(Command::Lock { inode: file, change: release }).await, Reply::Done);
        told
    };
    assert_eq!(tokio::join!(a.wait_for(file, byte(1, 1)), second), (Ok(None), Err(Errno::EDEADLK)));
    a.assert_clean().await;
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_client_keeps_its_file_locks_until_its_session_ends() {
    let root = tempfile::tempdir().unwrap();
    let ttl = Duration::from_secs(3);
    let (server, a) = start(root.path(), ttl).await;
    let b = Client::connect(a.address.clone()).await;
    let file = a.make(create(InodeId::ROOT, "f", NewNode::File)).await.inode;
    assert!(a.gets_home(file, byte(1, 0)).await);
    let begun = Instant::now();
    assert!(matches!(b.take(file, byte(2, 9)).await, LockReply::Blocked(_)), "it may have a lock there");
    until(|| b.gets_home(file, byte(2, 9))).await;
    assert!(begun.elapsed() > ttl / 2, "{:?}", begun.elapsed());
    server.shutdown().await.unwrap();
}
