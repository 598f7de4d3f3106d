//! One client for each tenant.
//!
//! Invariant: the clients share the memory limit equally. When a share changes, new requests get a
//! new client, and the old one closes after its last request.

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::join_all;
use pando_client::user_client::UserClient;
use pando_client::{BUFFER_BYTES_MIN, ClientConfig, TenantName};
use pando_types::FsError;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::config::GatewayConfig;
use crate::limits::{SESSION_IDLE_MAX, TENANT_IDLE_MAX};
use crate::record::record_name;

/// The buffers of all clients, unless the settings name another size.
const MEMORY_BYTES: u64 = 256 << 20;

struct TenantClient {
    client: UserClient,
    memory_bytes: u64,
    used: Instant,
}

pub(crate) struct TenantClients {
    config: Arc<GatewayConfig>,
    /// A tenant needs a key to get here.
    clients: Mutex<HashMap<Option<TenantName>, TenantClient>>,
    connecting: tokio::sync::Mutex<()>,
    tasks: TaskTracker,
}

impl TenantClients {
    pub fn new(config: Arc<GatewayConfig>, tasks: TaskTracker) -> TenantClients {
        TenantClients { config, clients: Mutex::default(), connecting: tokio::sync::Mutex::default(), tasks }
    }

    /// The tenant's client, as root.
    pub async fn client(&self, tenant: &Option<TenantName>) -> Result<UserClient, FsError> {
        if let Ok(client) = self.current(tenant) {
            return Ok(client);
        }
        let _connecting = self.connecting.lock().await;
        let memory_bytes = match self.current(tenant) {
            Ok(client) => return Ok(client),
            Err(share) => share,
        };
        let config = ClientConfig { memory_max: Some(memory_bytes), ..self.config.client.clone() };
        let connected =
            UserClient::connect(&self.config.meta, config, tenant.clone(), record_name(), self.tasks.clone());
        let client = connected.await?;
        if let Some(group) = self.config.cache_group.clone()
            && let Err(error) = client.join_cache_group(group).await
        {
            tracing::warn!(%error, "the gateway reads from the store");
        }
        let kept = TenantClient { client: client.clone(), memory_bytes, used: Instant::now() };
        self.clients.lock().insert(tenant.clone(), kept);
        Ok(client)
    }

    /// The tenant's client if it has the right share of the memory, or else that share.
    fn current(&self, tenant: &Option<TenantName>) -> Result<UserClient, u64> {
        let mut clients = self.clients.lock();
        let count = clients.len() + usize::from(!clients.contains_key(tenant));
        let total = self.config.client.memory_max.unwrap_or(MEMORY_BYTES);
        let share = (total / count.next_power_of_two() as u64).max(BUFFER_BYTES_MIN);
        let kept = clients.get_mut(tenant).filter(|kept| kept.memory_bytes == share).ok_or(share)?;
        kept.used = Instant::now();
        Ok(kept.client.clone())
    }

    pub fn forget(&self, tenant: &Option<TenantName>) {
        self.clients.lock().remove(tenant);
    }

    /// A client is out of the table while its session ends, so that no request uses that session.
    pub async fn release_idle(&self) {
        // A request that misses a client waits for this lock, and then finds it again.
        let _connecting = self.connecting.lock().await;
        let is_idle = |tenant: &Option<TenantName>, kept: &mut TenantClient| {
            let idle_max = if tenant.is_some() { SESSION_IDLE_MAX } else { TENANT_IDLE_MAX };
            kept.used.elapsed() >= idle_max && !kept.client.is_shared()
        };
        let mut idle: Vec<_> = self.clients.lock().extract_if(is_idle).collect();
        idle.retain(|(_, kept)| kept.used.elapsed() < TENANT_IDLE_MAX);
        join_all(idle.iter().map(|(_, kept)| kept.client.end_session())).await;
        let mut clients = self.clients.lock();
        for (tenant, kept) in idle {
            clients.entry(tenant).or_insert(kept);
        }
    }

    pub fn forget_all(&self) {
        self.clients.lock().clear();
    }
}
