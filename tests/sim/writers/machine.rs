//! A machine with a mount: the real client, below a stand-in for the kernel and the keeper.
//!
//! Invariant: a process that has crashed runs no further code, not even a destructor.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use pando_client::change_record::{ChangeCause, ChangeRecord};
use pando_client::mount_state::MountState;
use pando_client::{
    BUFFER_BYTES_MIN, CacheGroupConfig, Client, ClientConfig, HandleId, InheritedHandle, Keeper, Meta, Pool, Staging,
};
use pando_segments::{Store, StoreFaults, StoreRetryPolicy};
use pando_types::command::RenameMode;
use pando_types::{FsError, InodeId};
use tokio::sync::{RwLock, watch};
use tokio::time::sleep;

use super::job::name;
use super::link::Link;
use super::members::GroupNetwork;
use crate::net::MOUNT;
use crate::world::{World, address};

pub struct Machine {
    pub name: String,
    pub world: Arc<World>,
    pub link: Arc<Link>,
    pub store_faults: StoreFaults,
    /// The descriptors of its programs.
    pub handles: RefCell<BTreeMap<HandleId, InheritedHandle>>,
    /// A reboot ends all programs.
    pub reboots: Cell<u32>,
    store: Store,
    config: ClientConfig,
    outage_timeout: Option<Duration>,
    group: Option<Arc<GroupNetwork>>,
    process: watch::Sender<Option<Client>>,
    /// Each request holds it for reading, and a replacement for writing.
    requests: RwLock<()>,
}

#[derive(Clone, Copy)]
pub struct DirectoryEntry {
    pub parent: InodeId,
    pub name: &'static str,
}

#[derive(Default)]
pub struct MachineOptions {
    pub sync_names: bool,
    pub async_close: bool,
    pub has_staging: bool,
    pub outage_timeout: Option<Duration>,
    pub group: Option<Arc<GroupNetwork>>,
}

/// The stand-in caches nothing.
struct NoCache;

impl Keeper for NoCache {
    fn drop_kept(&self, _: &[InodeId]) {}

    fn drop_all(&self) {}
}

impl Machine {
    pub async fn boot(world: &Arc<World>, name: &str, options: MachineOptions) -> Machine {
        let MachineOptions { sync_names, async_close, has_staging, outage_timeout, group } = options;
        let name = format!("{MOUNT}-{name}");
        let random = &world.random;
        let mut config =
            ClientConfig { memory_max: Some(BUFFER_BYTES_MIN), sync_names, async_close, ..ClientConfig::default() };
        if has_staging {
            // The servers record the path, so it must be the same in each run.
            std::env::set_current_dir(&world.dir).unwrap();
            config.staging = Some(Staging { folder: Path::new("/proc/self/cwd").join(&name), bytes_max: 1 << 30 });
        }
        let store_faults = StoreFaults::new();
        let store = world.store.clone().with_faults(store_faults.clone()).with_retry(StoreRetryPolicy::REMOTE);
        let machine = Machine {
            link: Link::new(world, &name),
            name,
            world: world.clone(),
            store_faults,
            handles: RefCell::default(),
            reboots: Cell::new(0),
            store: store.with_distance(!random.one_in(3)),
            config,
            outage_timeout,
            group,
            process: watch::Sender::new(None),
            requests: RwLock::default(),
        };
        machine.start(MountState::create().unwrap()).await;
        machine
    }

    /// A request of the kernel. It fails if the process crashes, and may have taken effect then.
    pub async fn call<T, F>(&self, request: impl FnOnce(Client) -> F) -> Result<T, FsError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, FsError>> + Send + 'static,
    {
        let reboots = self.reboots.get();
        let _running = self.requests.read().await;
        let mut process = self.process.subscribe();
        let client = process.wait_for(Option::is_some).await.unwrap().clone().unwrap();
        self.check_no_reboot(reboots)?;
        let supervisor = client.meta().supervisor().clone();
        let task = supervisor.spawn("request", Box::pin(request(client)) as BoxFuture<'static, _>);
        tokio::select! {
            biased;
            _ = process.changed() => Err(crashed()),
            result = task => result.unwrap(),
        }
    }

    /// As `mv`. A mount saves the progress of such a request for its successor.
    pub async fn rename(&self, from: DirectoryEntry, to: DirectoryEntry) -> Result<(), FsError> {
        self.call(move |client| async move {
            let record = ChangeRecord::new(client.mount_state(), ChangeCause::Request(0));
            let client = client.recording(record);
            client.rename(from.parent, &name(from.name), to.parent, &name(to.name), RenameMode::Replace).await.map(drop)
        })
        .await
    }

    pub fn check_no_reboot(&self, reboots: u32) -> Result<(), FsError> {
        if self.reboots.get() == reboots { Ok(()) } else { Err(FsError::unavailable("the machine has rebooted")) }
    }

    pub fn client(&self) -> Client {
        self.process.borrow().clone().unwrap()
    }

    pub fn set_frozen(&self, is_frozen: bool) {
        self.client().meta().supervisor().set_suspended(is_frozen);
    }

    /// Kills the process. Its successor takes over after a pause.
    pub async fn crash(&self, pause: Duration) {
        let state = self.kill(self.process.send_replace(None).unwrap());
        sleep(pause).await;
        self.start(state).await;
    }

    /// Successors die until the mount gives its write buffers up.
    pub async fn crash_in_a_loop(&self) {
        let state = self.kill(self.process.send_replace(None).unwrap());
        MountState::drop_buffers(state.file().unwrap()).unwrap();
        self.start(reopen(&state)).await;
    }

    /// At most the staging folder survives.
    pub async fn reboot(&self, loses_disk: bool) {
        self.kill(self.process.send_replace(None).unwrap());
        if let Some(staging) = self.config.staging.as_ref().filter(|_| loses_disk) {
            std::fs::remove_dir_all(&staging.folder).unwrap();
        }
        self.store_faults.clear();
        self.reboots.set(self.reboots.get() + 1);
        self.handles.take();
        self.start(MountState::create().unwrap()).await;
    }

    /// As `pando mount --replace`.
    pub async fn replace(&self) {
        let Ok(_pause) = tokio::time::timeout(Duration::from_secs(5), self.requests.write()).await else { return };
        if let Ok(stored) = self.client().hand_over().await {
            std::mem::forget(stored);
            self.crash(Duration::ZERO).await;
        }
    }

    /// As `pando mount --replace` while the store takes nothing. Waiting calls are not repeated.
    pub async fn replace_in_memory(&self) {
        if self.client().hand_over_in_memory(|| ()).is_ok() {
            self.crash(Duration::ZERO).await;
        }
    }

    /// Returns the state as a successor finds it.
    fn kill(&self, client: Client) -> MountState {
        client.meta().supervisor().set_suspended(true);
        // The dead process still has this file open.
        if let Some(staging) = &self.config.staging {
            std::fs::remove_file(staging.folder.join("lock")).unwrap();
        }
        let state = reopen(client.mount_state());
        std::mem::forget(client);
        state
    }

    async fn start(&self, mut state: MountState) {
        let seeds = Vec::from_iter(self.world.nodes().into_iter().map(address)).join(",");
        for _ in 0..10 {
            let pool =
                Pool::with_transport(self.link.clone()).with_member_network(self.group.clone().unwrap_or_default());
            let Ok(meta) =
                Meta::connect_with_state(pool, &seeds, self.config.retry, state.clone(), self.outage_timeout).await
            else {
                state = reopen(&state);
                continue;
            };
            let client = Client::simulated(meta, self.store.clone(), &self.config).await.unwrap();
            if self.take_over(&client).await.is_ok() {
                self.process.send_replace(Some(client));
                return;
            }
            state = self.kill(client);
        }
        panic!("{} does not start", self.name);
    }

    async fn take_over(&self, client: &Client) -> Result<(), FsError> {
        if self.group.is_some() {
            let mut config = CacheGroupConfig::new("job".parse().unwrap());
            config.machine = Some(self.name.clone());
            config.memory_bytes = Some(16 << 20);
            config.copies_staged = self.config.staging.is_some();
            client.join_cache_group(config).await?;
        }
        client.wait_for_write_leases();
        client.keep(Arc::new(NoCache)).await?;
        if client.mount_state().is_inherited() {
            let handles = self.handles.borrow().values().copied().collect();
            client.take_over(handles).await?;
            for handle in self.handles.borrow_mut().values_mut() {
                handle.is_broken = client.handle_attr(handle.id).is_err();
            }
            client.mount_state().finish_take_over();
        }
        Ok(())
    }
}

pub fn crashed() -> FsError {
    FsError::unavailable("the mount has crashed")
}

fn reopen(state: &MountState) -> MountState {
    MountState::open(state.file().unwrap().try_clone().unwrap()).unwrap()
}
