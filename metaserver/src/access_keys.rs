//! Makes, finds and revokes S3 keys, and keeps gateways to the tenants that have one.
//!
//! Invariant: a secret is in no log entry and no record. It is a keyed hash of the stored key, and
//! the cluster's token is the key of that hash.

use std::collections::HashSet;
use std::time::Duration;

use pando_engine::read;
use pando_types::access_key::{AccessKey, AccessKeyId, KeyHolder};
use pando_types::caller::{Caller, TenantId};
use pando_types::limits::{ACCESS_KEYS_MAX, GROUPS_PER_KEY_MAX, KEY_ROOT_BYTES_MAX};
use pando_types::project::TenantName;
use pando_types::request::{AccessKeyReport, ClusterRequest, ListAccessKeys, Request, Secret, StatusRequest};
use pando_types::{Command, Errno, ErrorKind, FsError, Reply, ShardId};
use parking_lot::Mutex;
use ring::hmac;
use ring::rand::{SystemRandom, generate};
use tokio::time::Instant;

use crate::node::LocalNode;
use crate::tenants::Tenant;

const ID_LETTERS: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
/// A gateway loses a tenant at most this long after its last key is revoked.
const TENANTS_AGE_MAX: Duration = Duration::from_secs(2);

fn refusal(errno: Errno, detail: String) -> FsError {
    FsError { kind: ErrorKind::User, errno, detail }
}

fn random<const N: usize>() -> Result<[u8; N], FsError> {
    let bytes =
        generate::<[u8; 32]>(&SystemRandom::new()).map_err(|_| FsError::bug("there are no random bytes"))?.expose();
    Ok(std::array::from_fn(|at| bytes[at]))
}

pub(crate) async fn create(node: &LocalNode, holder: KeyHolder) -> Result<Box<AccessKeyReport>, FsError> {
    if holder.groups.len() > GROUPS_PER_KEY_MAX
        || holder.root.as_ref().is_some_and(|root| root.len() > KEY_ROOT_BYTES_MAX)
    {
        let detail =
            format!("a key takes at most {GROUPS_PER_KEY_MAX} groups and a root of {KEY_ROOT_BYTES_MAX} bytes");
        return Err(refusal(Errno::E2BIG, detail));
    }
    node.leader(ShardId(0))?;
    let tenant_id = match &holder.tenant {
        Some(name) => Tenant::find(node, name).await?.id,
        None => TenantId::DEFAULT,
    };
    let id = AccessKeyId(random()?.map(|byte: u8| ID_LETTERS[usize::from(byte) % ID_LETTERS.len()]));
    let key = AccessKey { holder, tenant_id, created: node.cluster.clock.now(), salt: random()? };
    set(node, id, Some(Box::new(key))).await?;
    find(node, id).await
}

pub(crate) async fn revoke(node: &LocalNode, id: AccessKeyId) -> Result<(), FsError> {
    set(node, id, None).await?;
    // A restore must not bring the key back.
    node.backup.hurry();
    Ok(())
}

async fn set(node: &LocalNode, id: AccessKeyId, key: Option<Box<AccessKey>>) -> Result<(), FsError> {
    match node.leading_replica(ShardId(0))?.proposer.propose_own(Command::SetAccessKey { id, key }).await? {
        Reply::Refused(Errno::ENOENT) => {
            Err(refusal(Errno::ENOENT, format!("there is no key {id}; see `pando s3 key list`")))
        }
        Reply::Refused(Errno::ENOSPC) => {
            Err(refusal(Errno::ENOSPC, format!("a cluster has at most {ACCESS_KEYS_MAX} keys; revoke one")))
        }
        Reply::Refused(errno) => Err(FsError::user(errno)),
        _ => Ok(()),
    }
}

pub(crate) async fn find(node: &LocalNode, id: AccessKeyId) -> Result<Box<AccessKeyReport>, FsError> {
    let key = node.leading_replica(ShardId(0))?.read(|view| read::access_key(view, id)).await?;
    let token = hmac::Key::new(hmac::HMAC_SHA256, node.cluster.token.0.as_bytes());
    let hash = hmac::sign(&token, &[b"S3 secret", &id.0[..], &key.salt].concat());
    let secret = Secret(hash.as_ref()[..20].iter().map(|byte| format!("{byte:02x}")).collect());
    let report = AccessKeyReport { secret: Some(secret), ..report(node, id, key) };
    if report.is_usable { Ok(Box::new(report)) } else { Err(FsError::user(Errno::ENOENT)) }
}

pub(crate) async fn list(node: &LocalNode) -> Result<Vec<AccessKeyReport>, FsError> {
    let keys = node.leading_replica(ShardId(0))?.read(|view| read::access_keys(view)).await?;
    Ok(keys.into_iter().map(|(id, key)| report(node, id, key)).collect())
}

fn report(node: &LocalNode, id: AccessKeyId, key: AccessKey) -> AccessKeyReport {
    let exists = |name| node.cluster.tenants.find(name, |_, project| project.tenant_id) == Some(key.tenant_id);
    let is_usable = key.holder.tenant.as_ref().is_none_or(exists);
    AccessKeyReport { id, holder: key.holder, created: key.created, is_usable, secret: None }
}

/// The tenants that have keys, as a node has last read them. `None` stands for the whole tree.
#[derive(Default)]
pub(crate) struct KeyTenants {
    known: Mutex<Option<(Instant, HashSet<Option<TenantName>>)>>,
    reading: tokio::sync::Mutex<()>,
}

impl KeyTenants {
    /// Refuses a gateway's request, unless the tenant that it names has a key.
    pub async fn check_gateway(&self, node: &LocalNode, caller: &Caller, request: &Request) -> Result<(), FsError> {
        let is_for_keys = matches!(
            request,
            Request::Cluster(ClusterRequest::FindAccessKey(_))
                | Request::Status(StatusRequest::ReadShardMap(_) | StatusRequest::ReadMountInfo(_))
        );
        let tenant = caller.tenant_name().cloned();
        let has_key = || {
            let known = self.known.lock();
            known.as_ref().is_some_and(|(at, tenants)| at.elapsed() < TENANTS_AGE_MAX && tenants.contains(&tenant))
        };
        if is_for_keys || has_key() {
            return Ok(());
        }
        let _reading = self.reading.lock().await;
        if has_key() {
            return Ok(());
        }
        let (asked, keys) = match node.leader(ShardId(0)) {
            Ok(_) => (Instant::now(), list(node).await?),
            Err(_) => (Instant::now(), node.ask_shard(ShardId(0), ListAccessKeys).await?),
        };
        let tenants: HashSet<_> = keys.into_iter().filter(|key| key.is_usable).map(|key| key.holder.tenant).collect();
        let is_allowed = tenants.contains(&tenant);
        *self.known.lock() = Some((asked, tenants));
        let detail = "a gateway may act only where an S3 key exists; run `pando s3 key create`";
        if is_allowed { Ok(()) } else { Err(refusal(Errno::EACCES, detail.into())) }
    }
}
