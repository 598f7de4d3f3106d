//! A metadata server node: it connects rpc, Raft, the engine and the object store.
//!
//! Each module uses only those listed after it:
//! - `server`: settings, the data directory, start and shutdown.
//! - `service`: passes each request to the module that handles it.
//! - `backup`, `scrub`: restore points of all shards; reading stored segments to find damage.
//! - `damage`: finds the damaged files below a directory; audits staged segments.
//! - `tenants`: confines tenants to their trees; evicts sessions and revokes certificates.
//! - `upgrade`, `store_move`: raising the feature level; changing to another object store.
//! - `projects`: the table of projects, quotas over all shards, and moves between projects.
//! - `status`: reports on the cluster, and compares replicas.
//! - `cross_shard`: changes, fragments and snapshots that involve several shards.
//! - `qos`: finds a request's queue, carries the grants of limits, and reports who is busy.
//! - `admission`: refuses work before it reaches the log.
//! - `placement`: where directories, replicas and leaders go.
//! - `collect`: garbage collection.
//! - `node`: the replicas of this node, and calls to other nodes.
//! - `leader`: a shard leader's memory of its clients.
//! - `backup_upload`: stores the images and the log of one shard.
//! - `replica`: one Raft group and its engine.
//! - `backup_store`: the names and the encryption of a backup's objects.
//! - `scheduler`: the order in which one shard's requests start, and the rate limiter.
//! - `cluster`, `tasks`: the shard map, clock, feature level and store; background tasks.
//!
//! Invariants: a change is answered only after its log entry is durable and applied; a read sees
//! every change answered before it; only a leader performs effects outside the state.

mod access_keys;
mod admission;
mod backup;
mod backup_store;
mod backup_upload;
mod cluster;
mod collect;
mod cross_shard;
mod damage;
mod incarnation;
mod leader;
mod node;
mod placement;
mod projects;
mod qos;
mod replica;
mod scan;
mod scheduler;
mod scrub;
mod server;
mod service;
mod status;
mod store_check;
mod store_move;
mod tasks;
mod tenants;
mod upgrade;

pub use cluster::clock::Clock;
pub use cluster::level::NodeLevel;
pub use cluster::store::NodeStore;
pub use node::disk_space::DiskSpace;
pub use node::peers::Transport;
pub use replica::ReplicaError;
pub use server::backup_keys::BackupKeys;
pub use server::config::{Config, ConfigError};
pub use server::data_dir::DataDirError;
pub use server::error::ServerError;
pub use server::join::NodeMembership;
pub use server::running_node::{NodeParts, RunningNode};
pub use server::{MetadataServer, config, data_dir, recovery, restore};
pub use service::Service;
