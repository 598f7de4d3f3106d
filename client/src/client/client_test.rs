//! Tests which requests a client sends to a mock server, and in which order.

use super::*;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use pando_metaclient::RetryPolicy;
use pando_rpc::{Access, Handler, RpcServer};
use pando_types::caller::Caller;
use pando_types::delegation::{Delivery, LocalChange};
use pando_types::request::{
    ApplyChange, FileRequest, GetAttr, InodeRead, InodeRef, Located, Lookup, Partial, Query, ReadContent, Recalled,
    Request, RequestMessage, Response, ResponseMessage, StatusRequest,
};
use pando_types::shard_map::ShardMap;
use pando_types::{Command, FileKind, NodeId, Reply, SessionId};
use tempfile::TempDir;

use crate::file::BUFFER_BYTES_MIN;
use crate::file::testing::{self, attr};

const DIRECTORY: InodeId = InodeId(50);
/// The inode of every directory that a test creates.
const DELEGATED: InodeId = InodeId(60);
const WRITE: OpenMode = OpenMode {
    read: true,
    write: true,
    truncate: false,
    append: false,
    direct: false,
    kill_privileges: false,
    staged: false,
};

/// A server with one flat directory. It stores content in the mock of the `file` tests.
#[derive(Default)]
struct MockServer {
    files: testing::FakeServer,
    names: Mutex<HashMap<FileName, InodeId>>,
    map: Mutex<Option<ShardMap>>,
    log: Mutex<Vec<String>>,
    /// An unlink waits for this long.
    unlink_time: Mutex<Duration>,
    /// Every poll recalls the delegation of this directory.
    recalled: Mutex<Option<InodeId>>,
    /// The answer to the next poll. Its attachment stays for the following polls.
    next_recall: Mutex<Recalled>,
    /// Every request so far, with its user.
    requests: Mutex<Vec<(Request, Option<User>)>>,
    /// The error with which deliveries fail.
    delivery_error: Mutex<Option<FsError>>,
}

impl MockServer {
    fn note(&self, line: String) {
        self.log.lock().unwrap().push(line);
    }

    fn drain(&self) -> Vec<String> {
        std::mem::take(&mut *self.log.lock().unwrap())
    }

    fn named(&self, name: &FileName) -> Result<Attr, FsError> {
        if name.as_bytes() == b"directory" {
            return Ok(Attr { kind: FileKind::Directory, ..attr(DIRECTORY) });
        }
        let inode = self.names.lock().unwrap().get(name).copied().ok_or(Errno::ENOENT)?;
        Ok(self.files.attr(inode))
    }

    async fn change(&self, command: Command) -> Result<Reply, FsError> {
        Ok(match command {
            Command::Create(create) => {
                let inode = InodeId(100 + self.names.lock().unwrap().len() as u64);
                self.names.lock().unwrap().insert(create.name, inode);
                Reply::Inode(self.files.create(inode))
            }
            Command::CreateDelegated(_) => {
                let directory = Attr { kind: FileKind::Directory, nlink: 2, ..attr(DELEGATED) };
                Reply::Delegated(directory)
            }
            Command::ReserveInodes { count, .. } => Reply::Reserved { first: InodeId(1000), count },
            Command::Deliver(delivery) => self.deliver(*delivery).await?,
            Command::Commit(commit) => {
                let files = commit.files.iter().map(|f| f.inode.0.to_string()).collect::<Vec<_>>().join("+");
                self.note(format!("commit {files}"));
                Reply::Committed(crate::file::testing::commit(&self.files, commit).await?)
            }
            Command::Rename(rename) => {
                self.note(format!("rename {} {:?}", rename.name, rename.unheld.map(|i| i.0)));
                let mut names = self.names.lock().unwrap();
                let inode = names.remove(&rename.name).unwrap_or(DIRECTORY);
                let replaced = names.insert(rename.new_name, inode);
                Reply::Renamed { inode, replaced, held: replaced.is_some() && rename.unheld != replaced }
            }
            Command::Unlink { name, unheld, .. } => {
                let wait = *self.unlink_time.lock().unwrap();
                tokio::time::sleep(wait).await;
                self.note(format!("unlink {name} {:?}", unheld.map(|i| i.0)));
                let inode = self.names.lock().unwrap().remove(&name).ok_or(Errno::ENOENT)?;
                Reply::Unlinked { inode, held: unheld != Some(inode) }
            }
            Command::Link { inode, .. } => {
                self.note("link".into());
                Reply::Inode(self.files.attr(inode))
            }
            Command::SetXattr { name, .. } => {
                self.note(format!("setxattr {name}"));
                Reply::Done
            }
            Command::ReleaseOrphans { inodes } => {
                self.note(format!("release {}", inodes[0].0));
                Reply::Done
            }
            _ => Reply::Done,
        })
    }

    /// Applies a delivery after a delay.
    async fn deliver(&self, delivery: Delivery) -> Result<Reply, FsError> {
        tokio::time::sleep(Duration::from_millis(100)).await;
        self.note(format!("deliver{}", if delivery.last { " the last" } else { "" }));
        self.delivery_error.lock().unwrap().clone().map_or(Ok(()), Err)?;
        for delivered in &delivery.changes {
            if let LocalChange::Create { create, inode } | LocalChange::CreateGuarded { create, inode } =
                &delivered.change
            {
                self.names.lock().unwrap().insert(create.name.clone(), *inode);
                self.files.create(*inode);
            }
        }
        Ok(Reply::Delivered(vec![Reply::Done; delivery.changes.len()]))
    }

    async fn answer(&self, request: Request) -> Result<Response, FsError> {
        Ok(match request {
            Request::Status(StatusRequest::ReadShardMap(_)) => {
                Response::ShardMap(self.map.lock().unwrap().clone().unwrap())
            }
            Request::File(FileRequest::OpenSession(_)) => Response::Session(SessionId(1)),
            Request::Read(InodeRead { query: Query::Lookup(Lookup { name, .. }), .. }) => {
                Response::Located(Located::Inode(InodeRef::Here(self.named(&name)?)))
            }
            Request::Read(InodeRead { inode, query: Query::GetAttr(GetAttr), .. }) => {
                Response::Attr(Partial::whole(self.files.attr(inode)))
            }
            Request::Read(InodeRead { inode, query: Query::ReadContent(ReadContent { offset }), .. }) => {
                self.note(format!("open {}", inode.0));
                Response::Content(crate::file::testing::content(&self.files, inode, offset).await?)
            }
            Request::File(FileRequest::ApplyChange(ApplyChange { envelope, .. })) => {
                Response::Reply(self.change(envelope.command).await?)
            }
            Request::File(FileRequest::PollRecalls(_)) => {
                // Shorter than the delay before an automatic delivery.
                tokio::time::sleep(Duration::from_millis(1)).await;
                let delegations = self.recalled.lock().unwrap().iter().copied().collect();
                let mut next = self.next_recall.lock().unwrap();
                let (attachment, leases) = (next.attachment.max(1), std::mem::take(&mut next.leases));
                Response::Recalled(Recalled { attachment, leases, delegations, ..Recalled::default() })
            }
            _ => Response::Done,
        })
    }
}

impl Handler for MockServer {
    async fn handle(&self, caller: Caller, message: RequestMessage) -> ResponseMessage {
        self.requests.lock().unwrap().push((message.request.clone(), caller.user));
        ResponseMessage::new(self.answer(message.request).await)
    }
}

struct Setup {
    mock: Arc<MockServer>,
    client: Client,
    _server: RpcServer,
    _directory: TempDir,
}

async fn setup() -> Setup {
    let directory = tempfile::tempdir().unwrap();
    let (store, _) = testing::store(directory.path()).await;
    let mock = Arc::new(MockServer::default());
    let server = RpcServer::bind("127.0.0.1:0", Access::Loopback, mock.clone()).await.unwrap();
    *mock.map.lock().unwrap() = Some(ShardMap::single(NodeId(1), server.address().to_string()));
    let meta = Meta::connect(&server.address().to_string(), RetryPolicy::default()).await.unwrap();
    let client =
        Client::new(meta, store, &ClientConfig { memory_max: Some(BUFFER_BYTES_MIN), ..ClientConfig::default() });
    Setup { mock, client, _server: server, _directory: directory }
}

fn name(text: &str) -> FileName {
    FileName::new(text.as_bytes()).unwrap()
}

impl Setup {
    async fn create(&self, text: &str) -> (InodeId, HandleId) {
        self.create_in(InodeId::ROOT, text).await
    }

    async fn create_in(&self, parent: InodeId, text: &str) -> (InodeId, HandleId) {
        let node = NewNode::File;
        let create = Create { parent, name: name(text), node, mode: 0o644, umask: 0, uid: 0, gid: 0 };
        let opened = self.client.create_open(create, WRITE).await.unwrap();
        (opened.attr.inode, opened.handle)
    }

    async fn make_directory(&self) {
        let node = NewNode::Directory { slot: InodeId::ROOT.slot() };
        let create = Create { parent: InodeId::ROOT, name: name("new"), node, mode: 0o755, umask: 0, uid: 0, gid: 0 };
        assert_eq!(self.client.create(create).await.unwrap().inode, DELEGATED);
    }

    async fn rename(&self, from: &str, to: &str) -> Result<(), FsError> {
        let root = InodeId::ROOT;
        self.client.rename(root, &name(from), root, &name(to), RenameMode::Replace).await.map(|_| ())
    }
}

#[tokio::test]
async fn rename_and_link_commit_their_source_first() {
    let setup = setup().await;
    let (inode, handle) = setup.create("temporary").await;
    setup.client.write(handle, 0, &[1; 9000], false).await.unwrap();
    assert_eq!(setup.client.getattr(inode).await.unwrap().size, 9000, "seen before it is committed");
    assert_eq!(setup.client.lookup(InodeId::ROOT, &name("temporary")).await.unwrap().size, 9000);
    setup.rename("temporary", "final").await.unwrap();
    assert_eq!(setup.mock.drain(), ["commit 100", "rename temporary None"]);
    setup.client.write(handle, 0, &[2; 9000], false).await.unwrap();
    setup.client.link(inode, InodeId::ROOT, &name("second")).await.unwrap();
    assert_eq!(setup.mock.drain(), ["commit 100", "link"]);
    let (_, below) = setup.create_in(DIRECTORY, "below").await;
    for handle in [handle, below] {
        setup.client.write(handle, 0, &[3; 9000], false).await.unwrap();
    }
    setup.rename("directory", "renamed").await.unwrap();
    assert_eq!(setup.mock.drain(), ["commit 101", "rename directory None"], "files outside are not committed");
    setup.client.flush(handle).await.unwrap();
    setup.rename("renamed", "again").await.unwrap();
    assert_eq!(setup.mock.drain(), ["commit 100", "rename renamed None"], "clean files cost nothing");
}

/// A later commit of content would clear the capabilities.
#[tokio::test]
async fn setting_capabilities_commits_the_content_first() {
    let setup = setup().await;
    let (inode, handle) = setup.create("program").await;
    for xattr in ["user.x", "security.capability"] {
        setup.client.write(handle, 0, &[1; 9000], false).await.unwrap();
        let xattr = XattrName::new(xattr.as_bytes()).unwrap();
        setup.client.setxattr(inode, &xattr, vec![1], XattrMode::Any).await.unwrap();
    }
    assert_eq!(setup.mock.drain(), ["setxattr user.x", "commit 100", "setxattr security.capability"]);
}

#[tokio::test]
async fn unlink_keeps_an_orphan_only_for_an_open_file() {
    let setup = setup().await;
    let (open, handle) = setup.create("open").await;
    let (_, closed) = setup.create("closed").await;
    setup.client.release(closed).await;
    setup.client.unlink(InodeId::ROOT, &name("open")).await.unwrap();
    setup.client.unlink(InodeId::ROOT, &name("closed")).await.unwrap();
    assert_eq!(setup.mock.drain(), ["unlink open None", "unlink closed Some(101)"]);
    setup.client.release(handle).await;
    for _ in 0..1000 {
        if !setup.mock.log.lock().unwrap().is_empty() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(setup.mock.drain(), [format!("release {}", open.0)]);
}

#[tokio::test]
async fn replaced_file_can_be_opened_shortly_after_the_rename() {
    let setup = setup().await;
    let ((_, first), (replaced, second)) = (setup.create("new").await, setup.create("old").await);
    setup.client.release(first).await;
    setup.client.release(second).await;
    setup.rename("new", "old").await.unwrap();
    assert_eq!(setup.mock.drain(), ["rename new None"], "the replaced file is kept");
    let late = setup.client.open(replaced, WRITE).await.unwrap().handle;
    tokio::time::sleep(Duration::from_millis(1200)).await;
    assert_eq!(setup.mock.drain(), [format!("open {}", replaced.0)]);
    setup.client.release(late).await;
    for _ in 0..1000 {
        if setup.mock.log.lock().unwrap().iter().any(|line| *line == format!("release {}", replaced.0)) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("the replaced file was not released");
}

#[tokio::test]
async fn open_waits_for_an_unlink_that_frees_its_inode() {
    let setup = setup().await;
    let (inode, handle) = setup.create("file").await;
    setup.client.release(handle).await;
    *setup.mock.unlink_time.lock().unwrap() = Duration::from_millis(100);
    let unlinking = tokio::spawn({
        let client = setup.client.clone();
        async move { client.unlink(InodeId::ROOT, &name("file")).await }
    });
    while setup.client.namespace.hints().hint(InodeId::ROOT, &name("file")).is_some() {
        tokio::task::yield_now().await;
    }
    setup.client.open(inode, WRITE).await.unwrap();
    unlinking.await.unwrap().unwrap();
    assert_eq!(setup.mock.drain(), ["unlink file Some(100)", "open 100"]);
}

/// The server repeats the recall until the delegation is returned.
#[tokio::test(flavor = "multi_thread")]
async fn names_stay_visible_while_their_delegation_is_returned() {
    let setup = setup().await;
    setup.make_directory().await;
    let (inode, _) = setup.create_in(DELEGATED, "file").await;
    *setup.mock.recalled.lock().unwrap() = Some(DELEGATED);
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_millis(300) {
        assert_eq!(setup.client.lookup(DELEGATED, &name("file")).await.unwrap().inode, inode);
    }
    assert!(setup.mock.drain().iter().any(|line| line == "deliver the last"));
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_name_fails_the_sync_of_each_affected_inode() {
    let setup = setup().await;
    setup.make_directory().await;
    *setup.mock.delivery_error.lock().unwrap() = Some(FsError::bug("injected failure"));
    let ((_, first), (_, second)) = (setup.create_in(DELEGATED, "a").await, setup.create_in(DELEGATED, "b").await);
    let client = &setup.client;
    let (one, other) = tokio::join!(client.fsync(first), client.fsync(second));
    assert!(one.is_err() && other.is_err(), "{one:?} {other:?}");
    *setup.mock.recalled.lock().unwrap() = Some(DELEGATED);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(client.sync_directory(DELEGATED).await.is_err(), "reported after the delegation has ended");
    assert_eq!(client.sync_directory(DELEGATED).await, Ok(()), "reported only once");
}

/// The first delivery fails while the second one is queued.
#[tokio::test(flavor = "multi_thread")]
async fn changes_after_a_lost_delivery_are_not_applied() {
    let setup = setup().await;
    setup.make_directory().await;
    *setup.mock.delivery_error.lock().unwrap() = Some(FsError::bug("injected failure"));
    setup.create_in(DELEGATED, "first").await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    let (_, later) = setup.create_in(DELEGATED, "later").await;
    tokio::time::sleep(Duration::from_millis(80)).await;
    *setup.mock.delivery_error.lock().unwrap() = None;
    assert!(setup.client.fsync(later).await.is_err());
    assert!(!setup.mock.names.lock().unwrap().contains_key(&name("later")));
}

#[tokio::test]
async fn requests_of_a_verb_carry_its_user_and_shared_work_carries_none() {
    let mut setup = setup().await;
    let (shared, user) = (setup.client.clone(), User::new(7, 8).with_groups(vec![9]));
    setup.client = shared.as_user(user.clone());
    let (inode, handle) = setup.create("file").await;
    setup.client.open(inode, WRITE).await.unwrap();
    setup.client.write(handle, 0, &[1; 100], false).await.unwrap();
    setup.rename("file", "renamed").await.unwrap();
    setup.make_directory().await;
    setup.create_in(DELEGATED, "local").await;
    setup.client.sync_directory(DELEGATED).await.unwrap();
    shared.getattr(inode).await.unwrap();

    let requests = setup.mock.requests.lock().unwrap();
    let users_of = |kind: &str| {
        let matching = requests.iter().filter(|(request, _)| format!("{request:?}").contains(kind));
        matching.map(|(_, user)| user.as_ref()).collect::<Vec<_>>()
    };
    for kind in ["command: Create(", "ReadContent", "Lookup", "Rename", "CreateDelegated"] {
        assert_eq!(users_of(kind), [Some(&user)], "{kind}");
    }
    for kind in ["OpenSession", "Commit", "ReserveInodes", "Deliver", "GetAttr"] {
        assert_eq!(users_of(kind), [None], "{kind}");
    }
}

/// Forwards each invalidation. `None` stands for the whole cache.
struct MockKeeper(tokio::sync::mpsc::Sender<Option<Vec<InodeId>>>);

impl Keeper for MockKeeper {
    fn drop_kept(&self, directories: &[InodeId]) {
        self.0.try_send(Some(directories.to_vec())).unwrap();
    }

    fn drop_all(&self) {
        self.0.try_send(None).unwrap();
    }
}

#[tokio::test]
async fn keeper_receives_recalls_until_the_client_is_dropped() {
    let setup = setup().await;
    let (sender, mut receiver) = tokio::sync::mpsc::channel(8);
    let mut next = async || tokio::time::timeout(Duration::from_secs(20), receiver.recv()).await.unwrap();
    setup.client.keep(Arc::new(MockKeeper(sender))).await.unwrap();
    assert_eq!(next().await, Some(None), "the first answer starts a new set of leases");
    setup.mock.next_recall.lock().unwrap().leases = vec![DIRECTORY];
    assert_eq!(next().await, Some(Some(vec![DIRECTORY])));
    setup.mock.next_recall.lock().unwrap().attachment = 2;
    assert_eq!(next().await, Some(None), "a new leader voids all leases");
    setup.make_directory().await;
    *setup.mock.recalled.lock().unwrap() = Some(DELEGATED);
    assert_eq!(next().await, Some(Some(vec![DELEGATED])));
    let _connection = setup.client.meta().clone();
    drop(setup.client);
    assert_eq!(next().await, None, "the connection does not keep the handler alive");
}
