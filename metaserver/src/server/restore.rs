//! `pando backup restore`, `verify` and `extract`: makes a restore point a cluster of one node.
//!
//! See docs/internals/backup.md. The work blocks its thread.
//! Invariant: only [`RebuiltPoint::take_over`] writes to the store, and only the marks of nodes.

mod error;
mod reader;
mod revocations;
mod stored;
mod target;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use pando_engine::kv::rocks::RocksKv;
use pando_engine::{Kv, read};
use pando_raft::{Host, LogEnd, RaftOptions};
use pando_segments::Store;
use pando_types::backup::{BackupManifest, RestorePoint};
use pando_types::backup_settings::{BackupSettings, StoreAddress};
use pando_types::shard_map::{ClusterTag, Labels, Node};
use pando_types::{FeatureLevel, NodeId, SegmentId, ShardId, SlotId, Timestamp};
use tokio::time::Instant;

use super::config::DEFAULT_LISTEN;
use super::data_dir::Identity;
use super::ownership::Ownership;
use super::recovery::CACHE_BYTES;
use super::recovery::assembly::Assembly;
use super::recovery::old_nodes::OldNodes;
use crate::backup_store::config_of;
use crate::cluster::clock::Clock;
pub use error::RestoreError;
pub use reader::PointReader;
use revocations::LastAccess;
pub use revocations::LaterRevocations;
pub use stored::StoredBackup;
use target::RestoreTarget;
pub use target::is_abandoned;

/// What to rebuild, and where.
#[derive(Debug, Clone)]
pub struct RestoreRequest {
    pub point: RestorePoint,
    /// A new or empty directory.
    pub data: PathBuf,
    /// Where the segments are, if they have moved without the backup.
    pub object_store: Option<StoreAddress>,
    pub purpose: RestorePurpose,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePurpose {
    /// To replace the old cluster, which must have stopped.
    Replace,
    Verify,
    /// To read some files. The store is not listed.
    Read,
}

/// A step that may take long.
#[derive(Debug, Clone, Copy)]
pub enum RestoreStep {
    /// Nodes that cannot be reached are watched for this time, beside the other steps.
    Watching(Duration),
    /// In objects of the backup.
    Reading {
        done: u64,
        total: u64,
    },
    Checking,
    Listing {
        objects: u64,
    },
}

/// A whole data directory that no server may start on yet. Dropping it removes the directory.
pub struct RebuiltPoint {
    pub inodes: u64,
    pub shards: usize,
    /// The segments that the store lacks, sorted by slot.
    pub lost_segments: Vec<SegmentId>,
    pub object_store: StoreAddress,
    pub revocations: LaterRevocations,
    target: RestoreTarget,
    store: Store,
    old_nodes: OldNodes,
    /// Set if the old nodes were silent.
    watched_until: Option<Instant>,
}

impl RebuiltPoint {
    pub async fn build(
        backup: &StoredBackup,
        request: &RestoreRequest,
        report: &dyn Fn(RestoreStep),
    ) -> Result<RebuiltPoint, RestoreError> {
        let manifest = backup.manifest(request.point).await?;
        let mut target = RestoreTarget::create(&request.data)?;
        let object_store = match &request.object_store {
            Some(named) => named.clone(),
            None => backup.present_object_store().await?,
        };
        let store = Store::find(&config_of(&object_store, &backup.cluster)).await?;
        let old_nodes = OldNodes::find(&store, &manifest.map, None).await?;
        if !old_nodes.have_marks() && store.list().try_next().await?.is_none() && object_store != backup.address {
            return Err(RestoreError::NoSegments(object_store.url));
        }
        let mut watched_until = None;
        let mut last_access = LastAccess::Unchanged;
        if request.purpose == RestorePurpose::Replace {
            watched_until = Some(old_nodes.require_silent(|time| report(RestoreStep::Watching(time))).await?);
            last_access = LastAccess::read(backup, request.point, &target.directory.state()).await?;
        }
        let kv = Arc::new(RocksKv::open(&target.directory.state(), CACHE_BYTES)?);
        let inodes = backup.rebuild(request.point, &manifest, &kv, report).await?;
        let mut lost_segments = Vec::new();
        if request.purpose == RestorePurpose::Read {
            Assembly::open(kv.clone(), &manifest.map, FeatureLevel::BACKUPS)?.give_up_staged()?;
        } else {
            lost_segments = find_lost_segments(&kv, &store, report).await?;
        }
        let StoreAddress { url, s3_endpoint } = object_store.clone();
        let mut identity = Identity::new(backup.cluster.clone(), old_nodes.next_id, url, s3_endpoint);
        identity.store_moves = manifest.map.store_moves();
        let own_store = (object_store != backup.address).then(|| Box::new(backup.address.clone()));
        let settings = BackupSettings { store: own_store, is_unaccepted: true, ..*manifest.map.backup };
        let mut assembly = Assembly::open(kv.clone(), &manifest.map, FeatureLevel::BACKUPS)?;
        let revocations = last_access.apply(&mut assembly, &*kv)?;
        identity.level = begin_cluster(backup, &manifest, settings, assembly, identity.node, &target).await?;
        kv.flush()?;
        target.directory.join(identity, backup.token.clone());
        let shards = manifest.chains.len();
        Ok(RebuiltPoint {
            inodes,
            shards,
            lost_segments,
            object_store,
            revocations,
            target,
            store,
            old_nodes,
            watched_until,
        })
    }

    /// Retires all old nodes, and finishes the directory. Returns the id of its node.
    pub async fn take_over(mut self) -> Result<NodeId, RestoreError> {
        let watched_until = self.watched_until.expect("the point was rebuilt to replace the cluster");
        self.old_nodes.require_idle(&self.store, watched_until).await?;
        self.old_nodes.retire(&self.store).await?;
        let directory = &mut self.target.directory;
        let Identity { node, cluster, .. } = directory.identity();
        let ownership = Ownership {
            data: directory.path().into(),
            node,
            cluster: ClusterTag::of(&cluster),
            address: String::new(),
        };
        // By this mark a later restore finds this node, even if it never starts.
        ownership.renew(&self.store, false).await?;
        directory.persist()?;
        Ok(node)
    }
}

/// Gives all shards to a new node, in a new incarnation. Returns the cluster's feature level.
async fn begin_cluster(
    backup: &StoredBackup,
    manifest: &BackupManifest,
    settings: BackupSettings,
    mut assembly: Assembly<RocksKv>,
    id: NodeId,
    target: &RestoreTarget,
) -> Result<FeatureLevel, RestoreError> {
    let end_of = |shard: &ShardId| LogEnd::new(manifest.chains[shard].log.term, manifest.chains[shard].log.next_index);
    // The node corrects its address and labels when it starts.
    let node = Node { id, address: DEFAULT_LISTEN.into(), labels: Labels::default(), draining: false };
    // The incarnation must follow those of earlier restores, whatever this machine's clock says.
    let incarnation = backup.choose(None)?.incarnation.next_at(Clock::system().wall().0);
    assembly.end_sessions_and_generation()?;
    assembly.end_allowances()?;
    assembly.give_to(&node, NodeId(id.0 + 1), Timestamp(incarnation.0.cast_signed()), Some(settings))?;
    let host = Host::open(&target.directory.log(), RaftOptions::default())?;
    for (shard, engine) in &mut assembly.engines {
        engine.apply(&host.begin_alone(*shard, id, &node.address, end_of(shard)).await?, &[])?;
    }
    host.shutdown().await?;
    Ok(assembly.level)
}

/// The live segments that a listing of the store does not show, or shows too short.
async fn find_lost_segments(
    kv: &RocksKv,
    store: &Store,
    report: &dyn Fn(RestoreStep),
) -> Result<Vec<SegmentId>, RestoreError> {
    let order = |id: SegmentId| (id.slot(), id.session, id.sequence);
    let mut unseen_bytes = read::live_segments(&kv.view(), (SlotId(0), SlotId(SlotId::COUNT - 1)), None, usize::MAX)?;
    debug_assert!(unseen_bytes.is_sorted_by_key(|(id, _)| order(*id)));
    let mut listing = store.list();
    let mut objects = 0;
    while let Some((id, object_bytes, _)) = listing.try_next().await? {
        if let Ok(at) = unseen_bytes.binary_search_by_key(&order(id), |(other, _)| order(*other)) {
            unseen_bytes[at].1 = unseen_bytes[at].1.saturating_sub(object_bytes);
        }
        objects += 1;
        report(RestoreStep::Listing { objects });
    }
    Ok(unseen_bytes.into_iter().filter(|(id, bytes)| *bytes > 0 && !id.is_foreign()).map(|(id, _)| id).collect())
}
