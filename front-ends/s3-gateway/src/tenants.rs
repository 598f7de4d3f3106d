//! One client for each tenant, and its batched calls.
//!
//! Invariants: a client has no leases and no delegations, so that every answer comes from the
//! servers. The clients share the memory limit equally: when a share changes, new requests get a
//! new client, and the old one closes after its last request.

use std::collections::HashMap;
use std::sync::Arc;

use pando_client::{BUFFER_BYTES_MIN, Client, ClientConfig, Meta, TenantName};
use pando_types::command::{Publish, PublishedFile};
use pando_types::request::ReadNames;
use pando_types::{Attr, Errno, FileName, FsError, InodeId};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::batch::Batches;
use crate::config::GatewayConfig;
use crate::error::unless;
use crate::limits::TENANT_IDLE_MAX;
use crate::record::{ObjectInode, record_name};

/// The buffers of all clients, unless the settings name another size.
const MEMORY_BYTES: u64 = 256 << 20;
pub(crate) const FILE_MODE: u32 = 0o666;
pub(crate) const UMASK: u32 = 0o022;

pub(crate) struct TenantClient {
    pub client: Client,
    memory_bytes: u64,
    /// By directory, and by whether the content is wanted.
    lookups: Batches<(InodeId, bool), FileName, Option<ObjectInode>>,
    /// By directory, user and group.
    publishes: Batches<(InodeId, u32, u32), PublishedFile, Result<Attr, Errno>>,
    pub tasks: TaskTracker,
}

impl Drop for TenantClient {
    fn drop(&mut self) {
        let client = self.client.clone();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            self.tasks.spawn_on(async move { client.close().await.ok() }, &runtime);
        }
    }
}

impl TenantClient {
    pub fn meta(&self) -> &Meta {
        self.client.meta()
    }

    /// Checks no permission.
    pub async fn lookup(
        &self,
        parent: InodeId,
        name: &FileName,
        content: bool,
    ) -> Result<Option<ObjectInode>, FsError> {
        let meta = self.meta().clone();
        let send = move |names: Vec<FileName>| {
            let meta = meta.clone();
            async move {
                let mut distinct = names.clone();
                distinct.sort();
                distinct.dedup();
                let found = read_names(&meta, parent, distinct.clone(), content).await?;
                Ok(names.iter().map(|name| found[distinct.binary_search(name).ok()?].clone()).collect())
            }
        };
        self.lookups.call((parent, content), name.clone(), send).await
    }

    /// Creates or replaces a small file.
    pub async fn publish(&self, parent: InodeId, (uid, gid): (u32, u32), file: PublishedFile) -> Result<Attr, FsError> {
        let client = self.client.clone();
        let send =
            move |files| publish(client.clone(), Publish { parent, mode: FILE_MODE, umask: UMASK, uid, gid, files });
        Ok(self.publishes.call((parent, uid, gid), file, send).await??)
    }

    /// The directory at a path from the tenant's top. Checks no permission.
    pub async fn directory_at(&self, path: &str) -> Result<Option<ObjectInode>, FsError> {
        let mut at = ObjectInode::bare(self.meta().getattr(self.meta().root()).await?);
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let Ok(name) = FileName::new(name.as_bytes()) else { return Ok(None) };
            match self.lookup(at.attr.inode, &name, false).await? {
                Some(next) if next.is_directory() => at = next,
                _ => return Ok(None),
            }
        }
        Ok(Some(at))
    }
}

/// A directory that is gone has no names.
pub(crate) async fn read_names(
    meta: &Meta,
    parent: InodeId,
    names: Vec<FileName>,
    content: bool,
) -> Result<Vec<Option<ObjectInode>>, FsError> {
    let count = names.len();
    let found = meta.read_names(parent, ReadNames { names, content, xattr: Some(record_name()) }).await;
    let found = unless(&[Errno::ENOENT], found)?.unwrap_or_else(|| vec![None; count]);
    Ok(found.into_iter().map(|inode| inode.map(ObjectInode::from)).collect())
}

/// A command takes each name once, so a repeated name begins the next command.
async fn publish(client: Client, mut all: Publish) -> Result<Vec<Result<Attr, Errno>>, FsError> {
    let mut results = Vec::with_capacity(all.files.len());
    while !all.files.is_empty() {
        let is_repeated = |at: &usize| all.files[..*at].iter().any(|earlier| earlier.name == all.files[*at].name);
        let count = (0..all.files.len()).find(is_repeated).unwrap_or(all.files.len());
        let files = all.files.drain(..count).collect();
        match client.publish(Publish { files, ..all }).await {
            Ok(done) => results.extend(done),
            Err(error) if results.is_empty() => return Err(error),
            Err(error) => results.extend(vec![Err(error.errno); count]),
        }
    }
    Ok(results)
}

/// A client with the time of its last use.
type UsedClient = (Arc<TenantClient>, Instant);

pub(crate) struct TenantClients {
    config: Arc<GatewayConfig>,
    /// A tenant needs a key to get here.
    clients: Mutex<HashMap<Option<TenantName>, UsedClient>>,
    connecting: tokio::sync::Mutex<()>,
    tasks: TaskTracker,
}

impl TenantClients {
    pub fn new(config: Arc<GatewayConfig>, tasks: TaskTracker) -> TenantClients {
        TenantClients { config, clients: Mutex::default(), connecting: tokio::sync::Mutex::default(), tasks }
    }

    pub async fn client(&self, tenant: &Option<TenantName>) -> Result<Arc<TenantClient>, FsError> {
        if let Ok(client) = self.current(tenant) {
            return Ok(client);
        }
        let _connecting = self.connecting.lock().await;
        let memory_bytes = match self.current(tenant) {
            Ok(client) => return Ok(client),
            Err(share) => share,
        };
        let config = ClientConfig { memory_max: Some(memory_bytes), sync_names: true, ..self.config.client.clone() };
        let client = Client::connect_as(&self.config.meta, config, tenant.clone()).await?;
        let (lookups, publishes, tasks) = (Batches::default(), Batches::default(), self.tasks.clone());
        let client = Arc::new(TenantClient { client, memory_bytes, lookups, publishes, tasks });
        self.clients.lock().insert(tenant.clone(), (client.clone(), Instant::now()));
        Ok(client)
    }

    /// The tenant's client if it has the right share of the memory, or else that share.
    fn current(&self, tenant: &Option<TenantName>) -> Result<Arc<TenantClient>, u64> {
        let mut clients = self.clients.lock();
        let count = clients.len() + usize::from(!clients.contains_key(tenant));
        let total = self.config.client.memory_max.unwrap_or(MEMORY_BYTES);
        let share = (total / count.next_power_of_two() as u64).max(BUFFER_BYTES_MIN);
        let (client, used) = clients.get_mut(tenant).filter(|(client, _)| client.memory_bytes == share).ok_or(share)?;
        *used = Instant::now();
        Ok(client.clone())
    }

    pub fn forget(&self, tenant: &Option<TenantName>) {
        self.clients.lock().remove(tenant);
    }

    pub fn forget_idle(&self) {
        self.clients
            .lock()
            .retain(|_, (client, used)| used.elapsed() < TENANT_IDLE_MAX || Arc::strong_count(client) > 1);
    }

    pub fn forget_all(&self) {
        self.clients.lock().clear();
    }
}
