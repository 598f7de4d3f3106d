//! Tests which requests a client sends to a mock server, and in which order.

use super::*;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use pando_rpc::{Access, Handler, Server};
use pando_types::caller::Caller;
use pando_types::delegation::{Delivery, LocalChange};
use pando_types::request::{
    ApplyChange, FileRequest, GetAttr, InodeRead, InodeRef, Located, Lookup, Partial, Query, ReadContent, Recalled,
    Request, RequestMessage, Response, ResponseMessage, StatusRequest,
};
use pando_types::shard_map::ShardMap;
use pando_types::{Command, NodeId, Reply, SessionId};
use tempfile::TempDir;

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
struct Fake {
    files: testing::FakeServer,
    names: Mutex<HashMap<FileName, InodeId>>,
    map: Mutex<Option<ShardMap>>,
    log: Mutex<Vec<String>>,
    /// An unlink waits for this long.
    unlink_time: Mutex<Duration>,
    /// Every poll recalls the delegation of this directory.
    wanted: Mutex<Option<InodeId>>,
    /// The error with which deliveries fail.
    refuses: Mutex<Option<FsError>>,
}

impl Fake {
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
        self.refuses.lock().unwrap().clone().map_or(Ok(()), Err)?;
        for delivered in &delivery.changes {
            if let LocalChange::Create { create, inode } = &delivered.change {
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
            Request::Read(InodeRead { query: Query::Lookup(Lookup { name }), .. }) => {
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
                let delegations = self.wanted.lock().unwrap().iter().copied().collect();
                Response::Recalled(Recalled { attachment: 1, delegations, ..Recalled::default() })
            }
            _ => Response::Done,
        })
    }
}

impl Handler for Fake {
    async fn handle(&self, _: Caller, message: RequestMessage) -> ResponseMessage {
        ResponseMessage::new(self.answer(message.request).await)
    }
}

struct Setup {
    fake: Arc<Fake>,
    client: Client,
    _server: Server,
    _directory: TempDir,
}

async fn setup() -> Setup {
    let directory = tempfile::tempdir().unwrap();
    let (store, _) = testing::store(directory.path()).await;
    let fake = Arc::new(Fake::default());
    let server = Server::bind("127.0.0.1:0", Access::Loopback, fake.clone()).await.unwrap();
    *fake.map.lock().unwrap() = Some(ShardMap::single(NodeId(1), server.address().to_string()));
    let meta = Meta::connect(&server.address().to_string(), RetryPolicy::default()).await.unwrap();
    let client =
        Client::new(meta, store, &ClientConfig { memory_max: Some(BUFFER_BYTES_MIN), ..ClientConfig::default() });
    Setup { fake, client, _server: server, _directory: directory }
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
async fn a_rename_or_link_comes_after_the_bytes_of_its_source() {
    let setup = setup().await;
    let (inode, handle) = setup.create("temporary").await;
    setup.client.write(handle, 0, &[1; 9000], false).await.unwrap();
    assert_eq!(setup.client.getattr(inode).await.unwrap().size, 9000, "seen before it is committed");
    assert_eq!(setup.client.lookup(InodeId::ROOT, &name("temporary")).await.unwrap().size, 9000);
    setup.rename("temporary", "final").await.unwrap();
    assert_eq!(setup.fake.drain(), ["commit 100", "rename temporary None"]);
    setup.client.write(handle, 0, &[2; 9000], false).await.unwrap();
    setup.client.link(inode, InodeId::ROOT, &name("second")).await.unwrap();
    assert_eq!(setup.fake.drain(), ["commit 100", "link"]);
    let (_, below) = setup.create_in(DIRECTORY, "below").await;
    for handle in [handle, below] {
        setup.client.write(handle, 0, &[3; 9000], false).await.unwrap();
    }
    setup.rename("directory", "renamed").await.unwrap();
    assert_eq!(setup.fake.drain(), ["commit 101", "rename directory None"], "what lies elsewhere is not its business");
    setup.client.flush(handle).await.unwrap();
    setup.rename("renamed", "again").await.unwrap();
    assert_eq!(setup.fake.drain(), ["commit 100", "rename renamed None"], "clean files cost nothing");
}

/// A later commit of content would clear the capabilities.
#[tokio::test]
async fn capabilities_are_set_after_the_bytes_that_they_vouch_for() {
    let setup = setup().await;
    let (inode, handle) = setup.create("program").await;
    for xattr in ["user.x", "security.capability"] {
        setup.client.write(handle, 0, &[1; 9000], false).await.unwrap();
        let xattr = XattrName::new(xattr.as_bytes()).unwrap();
        setup.client.setxattr(inode, &xattr, vec![1], XattrMode::Any).await.unwrap();
    }
    assert_eq!(setup.fake.drain(), ["setxattr user.x", "commit 100", "setxattr security.capability"]);
}

#[tokio::test]
async fn what_is_open_is_kept_and_what_is_not_is_given_up() {
    let setup = setup().await;
    let (open, handle) = setup.create("open").await;
    let (_, closed) = setup.create("closed").await;
    setup.client.release(closed).await;
    setup.client.unlink(InodeId::ROOT, &name("open")).await.unwrap();
    setup.client.unlink(InodeId::ROOT, &name("closed")).await.unwrap();
    assert_eq!(setup.fake.drain(), ["unlink open None", "unlink closed Some(101)"]);
    setup.client.release(handle).await;
    for _ in 0..1000 {
        if !setup.fake.log.lock().unwrap().is_empty() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(setup.fake.drain(), [format!("release {}", open.0)]);
}

#[tokio::test]
async fn a_replaced_file_can_be_used_for_a_moment_by_who_has_just_found_it() {
    let setup = setup().await;
    let ((_, first), (replaced, second)) = (setup.create("new").await, setup.create("old").await);
    setup.client.release(first).await;
    setup.client.release(second).await;
    setup.rename("new", "old").await.unwrap();
    assert_eq!(setup.fake.drain(), ["rename new None"], "it is kept");
    let late = setup.client.open(replaced, WRITE).await.unwrap().handle;
    tokio::time::sleep(Duration::from_millis(1200)).await;
    assert_eq!(setup.fake.drain(), [format!("open {}", replaced.0)]);
    setup.client.release(late).await;
    for _ in 0..1000 {
        if setup.fake.log.lock().unwrap().iter().any(|line| *line == format!("release {}", replaced.0)) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("it is not released");
}

#[tokio::test]
async fn an_open_waits_for_an_unlink_that_gives_its_inode_up() {
    let setup = setup().await;
    let (inode, handle) = setup.create("file").await;
    setup.client.release(handle).await;
    *setup.fake.unlink_time.lock().unwrap() = Duration::from_millis(100);
    let unlinking = tokio::spawn({
        let client = setup.client.clone();
        async move { client.unlink(InodeId::ROOT, &name("file")).await }
    });
    while setup.client.0.names.hint(InodeId::ROOT, &name("file")).is_some() {
        tokio::task::yield_now().await;
    }
    setup.client.open(inode, WRITE).await.unwrap();
    unlinking.await.unwrap().unwrap();
    assert_eq!(setup.fake.drain(), ["unlink file Some(100)", "open 100"]);
}

/// The server repeats the recall until the delegation is returned.
#[tokio::test(flavor = "multi_thread")]
async fn names_are_there_while_their_directory_is_given_back() {
    let setup = setup().await;
    setup.make_directory().await;
    let (inode, _) = setup.create_in(DELEGATED, "file").await;
    *setup.fake.wanted.lock().unwrap() = Some(DELEGATED);
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_millis(300) {
        assert_eq!(setup.client.lookup(DELEGATED, &name("file")).await.unwrap().inode, inode);
    }
    assert!(setup.fake.drain().iter().any(|line| line == "deliver the last"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_is_lost_is_told_to_everybody_who_syncs_it() {
    let setup = setup().await;
    setup.make_directory().await;
    *setup.fake.refuses.lock().unwrap() = Some(FsError::bug("it breaks"));
    let ((_, first), (_, second)) = (setup.create_in(DELEGATED, "a").await, setup.create_in(DELEGATED, "b").await);
    let client = &setup.client;
    let (one, other) = tokio::join!(client.fsync(first), client.fsync(second));
    assert!(one.is_err() && other.is_err(), "{one:?} {other:?}");
    *setup.fake.wanted.lock().unwrap() = Some(DELEGATED);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(client.sync_directory(DELEGATED).await.is_err(), "also when it is not this client's any more");
    assert_eq!(client.sync_directory(DELEGATED).await, Ok(()), "once");
}

/// The first delivery fails while the second one is queued.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_there_that_was_made_after_what_is_lost() {
    let setup = setup().await;
    setup.make_directory().await;
    *setup.fake.refuses.lock().unwrap() = Some(FsError::bug("it breaks"));
    setup.create_in(DELEGATED, "first").await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    let (_, later) = setup.create_in(DELEGATED, "later").await;
    tokio::time::sleep(Duration::from_millis(80)).await;
    *setup.fake.refuses.lock().unwrap() = None;
    assert!(setup.client.fsync(later).await.is_err());
    assert!(!setup.fake.names.lock().unwrap().contains_key(&name("later")));
}
