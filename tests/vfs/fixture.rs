//! A server, a client and a [`Vfs`] with a fake kernel.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use pando_client::{BUFFER_BYTES_MIN, Client, ClientConfig};
use pando_metaserver::{Config, MetadataServer};
use pando_types::command::{AttrChange, Create, NewNode, RenameMode};
use pando_types::{Errno, FileName, FsError, InodeId};
use pando_vfs::{
    CreateArgs, KernelNotifier, KernelRequest, KernelRequestHeader, LEASE_TTL, PendingSignal, ShrunkFile, SystemCall,
    ThreadId, ThreadInspector, Vfs, VfsConfig, WriteArgs, XattrReply,
};
use tempfile::TempDir;

pub const ROOT: InodeId = InodeId::ROOT;
pub const USER_ID: u32 = 1000;
pub const PAGE_BYTES: usize = 4096;

pub struct Fixture {
    pub fs: Arc<Vfs>,
    /// `fs` does not learn of changes made directly here, as if another mount had made them.
    pub client: Client,
    pub kernel: Arc<FakeKernel>,
    /// Requests of root and of [`USER_ID`], from an unknown thread.
    pub root: KernelRequest,
    pub user: KernelRequest,
    pub server: MetadataServer,
    _folder: TempDir,
}

impl Fixture {
    /// The client has no leases until [`Self::take_lease`].
    pub async fn start() -> Fixture {
        Fixture::start_with(|_| ()).await
    }

    pub async fn start_with(configure: impl FnOnce(&mut VfsConfig)) -> Fixture {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("objects")).unwrap();
        let config = Config::new(folder.path().join("meta"), format!("file://{}/objects", folder.path().display()));
        let server = MetadataServer::start(Config { listen: "127.0.0.1:0".into(), ..config }).await.unwrap();
        let config = ClientConfig { sync_names: true, memory_max: Some(BUFFER_BYTES_MIN), ..ClientConfig::default() };
        let client = Client::connect(&server.address().to_string(), config).await.unwrap();
        let mut config = VfsConfig {
            root: ROOT,
            caches: true,
            passthrough: false,
            squash: None,
            staged: Vec::new(),
            drops_absent_names: true,
            has_selinux: false,
            page_bytes: PAGE_BYTES,
        };
        configure(&mut config);
        let kernel = Arc::new(FakeKernel::default());
        let fs = Vfs::new(client.clone(), config, Some(kernel.clone()));
        fs.set_notifier(kernel.clone());
        let [root, user] =
            [0, USER_ID].map(|id| fs.request(KernelRequestHeader { uid: id, gid: id, ..Default::default() }));
        Fixture { fs, client, kernel, root, user, server, _folder: folder }
    }

    pub async fn stop(self) {
        self.client.close().await.unwrap();
        self.server.shutdown().await.unwrap();
    }

    /// A request of root from this thread.
    pub fn thread(&self, id: u32) -> KernelRequest {
        self.fs.request(KernelRequestHeader { thread: Some(ThreadId(id)), ..Default::default() })
    }

    /// Returns when the client has a lease on the root directory.
    pub async fn take_lease(&self) {
        self.fs.start_caching().await.unwrap();
        for _ in 0..3000 {
            if self.root.getattr(ROOT, None).await.unwrap().1 == LEASE_TTL {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("the server grants no lease");
    }

    pub async fn add(&self, parent: InodeId, text: &str, node: NewNode, uid: u32, mode: u32) -> InodeId {
        let create = Create { parent, name: name(text), node, mode, umask: 0, uid, gid: uid };
        self.client.create(create).await.unwrap().inode
    }

    pub async fn add_file(&self, name: &str) -> InodeId {
        self.add(ROOT, name, NewNode::File, 0, 0o644).await
    }

    pub async fn add_directory(&self, parent: InodeId, name: &str) -> InodeId {
        self.add(parent, name, NewNode::Directory { slot: parent.slot() }, 0, 0o755).await
    }

    pub async fn move_name(&self, text: &str, from: InodeId, to: InodeId) {
        self.client.rename(from, &name(text), to, &name(text), RenameMode::Replace).await.unwrap();
    }

    pub async fn set_size(&self, inode: InodeId, size: u64) {
        self.client.setattr(inode, AttrChange::default(), Some(size), None).await.unwrap();
    }

    pub async fn metric(&self, name: &str) -> u64 {
        let XattrReply::Data(text) = self.root.getxattr(ROOT, b"pando.metrics", u32::MAX).await.unwrap() else {
            panic!("a buffer was passed, but only a size came back");
        };
        let text = String::from_utf8(text).unwrap();
        let mut lines = text.lines().take_while(|line| *line != "# EOF");
        lines.find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
    }

    /// Forgets an inode one lookup at a time. Returns how many were counted.
    pub async fn drain_lookups(&self, inode: InodeId) -> u64 {
        let known = self.metric("pando_inodes").await;
        for lookups in 1..10 {
            self.fs.forget(inode, 1);
            if self.metric("pando_inodes").await < known {
                return lookups;
            }
        }
        0
    }
}

pub fn name(text: &str) -> FileName {
    FileName::new(text.as_bytes()).unwrap()
}

pub fn in_root(name: &str) -> CreateArgs {
    CreateArgs { parent: ROOT, name: name.into(), mode: 0o100_666, umask: 0o022 }
}

pub fn write_at(inode: InodeId, handle: u64, offset: u64) -> WriteArgs {
    WriteArgs { inode, handle, offset, kill_privileges: false, from_page: false }
}

pub fn errno<T>(result: Result<T, FsError>) -> Errno {
    result.map(drop).unwrap_err().errno
}

/// Also returns whether the call had to wait for the server.
pub async fn with_server_use<T>(call: impl Future<Output = T>) -> (T, bool) {
    let mut call = std::pin::pin!(tokio::task::unconstrained(call));
    match futures::poll!(&mut call) {
        Poll::Ready(result) => (result, false),
        Poll::Pending => (call.await, true),
    }
}

/// Records notifications. All its threads are asleep in `read`.
#[derive(Default)]
pub struct FakeKernel {
    attribute_drops: AtomicU64,
    notifications: Mutex<Vec<String>>,
    pub lowered_sizes: Mutex<Vec<u64>>,
    /// Dropping pages waits for this lock.
    pub page_lock: tokio::sync::Mutex<()>,
    pub drop_began: tokio::sync::Notify,
}

impl FakeKernel {
    /// How often attributes were dropped since the last call.
    pub fn attribute_drops(&self) -> u64 {
        self.attribute_drops.swap(0, Ordering::Relaxed)
    }

    /// The other notifications since the last call, except expired names.
    pub fn notifications(&self) -> Vec<String> {
        std::mem::take(&mut self.notifications.lock().unwrap())
    }

    fn record(&self, notification: String) {
        self.notifications.lock().unwrap().push(notification);
    }
}

impl KernelNotifier for FakeKernel {
    fn drop_attributes(&self, _: InodeId) {
        self.attribute_drops.fetch_add(1, Ordering::Relaxed);
    }

    fn drop_pages(&self, _: InodeId, offset: u64) {
        self.drop_began.notify_one();
        let _page = self.page_lock.blocking_lock();
        self.record(format!("drop from {offset}"));
    }

    fn drop_range(&self, _: InodeId, offset: u64, length: u64) {
        self.record(format!("drop {length} from {offset}"));
    }

    fn raise_size(&self, _: InodeId, size: u64) {
        self.record(format!("size {size}"));
    }

    fn lower_size(&self, shrunk: ShrunkFile) {
        self.lowered_sizes.lock().unwrap().push(shrunk.size);
    }

    fn expire_name(&self, _: InodeId, _: &[u8]) {}

    fn forget_name(&self, parent: InodeId, name: &[u8]) {
        self.record(format!("forget {} in {}", String::from_utf8_lossy(name), parent.0));
    }

    fn prune(&self, inodes: &[InodeId]) {
        inodes.iter().for_each(|inode| self.record(inode.0.to_string()));
    }
}

impl ThreadInspector for FakeKernel {
    fn exits_with_failure(&self, _: ThreadId) -> Option<bool> {
        None
    }

    fn current(&self) -> ThreadId {
        ThreadId(u32::MAX)
    }

    fn id_in_proc(&self, _: ThreadId) -> Option<u32> {
        None
    }

    fn ancestry(&self, _: ThreadId) -> Option<Vec<ThreadId>> {
        None
    }

    fn descriptors(&self, _: ThreadId, _: InodeId) -> Option<Vec<i32>> {
        None
    }

    fn is_descriptor_of(&self, _: ThreadId, _: i32, _: InodeId) -> bool {
        false
    }

    fn supplementary_groups(&self, _: ThreadId) -> Option<Vec<u32>> {
        None
    }

    fn system_call(&self, _: ThreadId) -> Option<SystemCall> {
        Some(SystemCall::Read)
    }

    fn signal(&self, _: ThreadId) -> Option<PendingSignal> {
        None
    }

    fn is_runnable(&self, _: ThreadId) -> Option<bool> {
        Some(false)
    }

    fn run_time_ns(&self, _: ThreadId) -> Option<u64> {
        None
    }
}
