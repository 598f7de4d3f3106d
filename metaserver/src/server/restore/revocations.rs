//! Keeps certificates and S3 keys revoked when a cluster goes back to an earlier restore point.
//!
//! Going back to the time before a break-in must not let the intruder in again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;

use pando_engine::kv::rocks::RocksKv;
use pando_engine::{Engine, Kv, read};
use pando_types::access_key::AccessKeyId;
use pando_types::backup::RestorePoint;
use pando_types::withdrawn::CertificateId;
use pando_types::{Command, Projects, ShardId, Timestamp};

use super::{RestoreError, StoredBackup};
use crate::server::data_dir::io_error;
use crate::server::recovery::CACHE_BYTES;
use crate::server::recovery::assembly::Assembly;

const ROOT_SHARD: ShardId = ShardId(0);

/// What was valid in the restored point, and was revoked later.
#[derive(Debug, Default)]
pub struct LaterRevocations {
    pub certificates: Vec<CertificateId>,
    pub access_keys: Vec<AccessKeyId>,
    /// The last point is damaged, so later revocations are not known.
    pub is_unknown: bool,
}

/// Who had access at the last restore point of an incarnation.
pub(super) enum LastAccess {
    /// That point is the one being restored.
    Unchanged,
    Unknown,
    Known {
        revoked_certificates: BTreeMap<CertificateId, Timestamp>,
        valid_keys: BTreeSet<AccessKeyId>,
    },
}

impl LastAccess {
    /// Rebuilds shard 0 of that point in `scratch`, and removes it again.
    pub async fn read(backup: &StoredBackup, restored: RestorePoint, scratch: &Path) -> Result<Self, RestoreError> {
        let last = backup.points.iter().rfind(|point| point.incarnation == restored.incarnation);
        let Some(&last) = last.filter(|last| **last != restored) else { return Ok(LastAccess::Unchanged) };
        let kv = Arc::new(RocksKv::open(scratch, CACHE_BYTES)?);
        let access = match LastAccess::of_point(backup, last, kv).await {
            // Such damage is a reason to restore an earlier point.
            Err(RestoreError::Object { .. } | RestoreError::Inconsistent(_)) => LastAccess::Unknown,
            access => access?,
        };
        fs::remove_dir_all(scratch).map_err(|error| io_error("remove", scratch, error))?;
        Ok(access)
    }

    async fn of_point(backup: &StoredBackup, point: RestorePoint, kv: Arc<RocksKv>) -> Result<Self, RestoreError> {
        let manifest = backup.manifest(point).await?;
        backup.rebuild_shard(point, ROOT_SHARD, &manifest.chains[&ROOT_SHARD], &kv, &mut || ()).await?;
        let revoked_certificates = Engine::open(kv.clone(), ROOT_SHARD)?.projects().withdrawn.certificates.clone();
        let valid_keys = read::access_keys(&kv.view())?.into_iter().map(|(id, _)| id).collect();
        Ok(LastAccess::Known { revoked_certificates, valid_keys })
    }

    /// Repeats the later revocations in the restored shards, which are in `kv`.
    pub fn apply<K: Kv>(self, assembly: &mut Assembly<K>, kv: &K) -> Result<LaterRevocations, RestoreError> {
        let is_unknown = matches!(self, LastAccess::Unknown);
        let mut later = LaterRevocations { is_unknown, ..LaterRevocations::default() };
        let LastAccess::Known { revoked_certificates, valid_keys } = self else { return Ok(later) };
        let keys = read::access_keys(&kv.view())?;
        for (id, _) in keys.into_iter().filter(|(id, _)| !valid_keys.contains(id)) {
            assembly.apply(ROOT_SHARD, Command::SetAccessKey { id, key: None })?;
            later.access_keys.push(id);
        }
        let mut table = Projects::clone(assembly.engines[&ROOT_SHARD].projects());
        let earlier = std::mem::replace(&mut table.withdrawn.certificates, revoked_certificates);
        later.certificates.extend(table.withdrawn.certificates.keys().filter(|id| !earlier.contains_key(id)));
        for (id, time) in earlier {
            // If the list is full, this drops a revocation that was taken back later.
            table.withdrawn.revoke(id, time);
        }
        if !later.certificates.is_empty() {
            table.version += 1;
            assembly.set_projects(&table)?;
        }
        Ok(later)
    }
}
