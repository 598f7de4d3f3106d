//! Decides whether a new node founds or joins, if all nodes have one configuration.
//!
//! Invariant: a cluster is founded only by the named founder, and only while no other node knows a
//! cluster and the store holds none. So a founder that has lost its disk joins like any other node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::TryStreamExt;
use pando_rpc::Pool;
use pando_segments::{Environment, Store, StoreConfig};
use pando_types::NodeId;
use pando_types::request::ReadMountInfo;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::config::Config;
use super::data_dir::{self, read_token_file};
use super::error::ServerError;
use crate::node::peers::ask_leader;

/// The time for one round of questions to the other nodes.
const ASK_TIME: Duration = Duration::from_secs(1);
/// The pause between two rounds.
const ROUND_PAUSE: Duration = Duration::from_millis(250);
/// How often a waiting node logs its reason, and a founder looks into the store again.
const NOTICE_INTERVAL: Duration = Duration::from_secs(10);
/// The length of a generated token. The token also encrypts the backup, so it must be as strong.
const TOKEN_LENGTH_MIN: usize = 32;
/// A cluster's id, and so its folder in the store, has this many hexadecimal digits.
const CLUSTER_ID_LENGTH: usize = 32;
/// A store in a directory needs this file, since an empty one may only lack its network mount.
const PERMIT_FILE: &str = "new-cluster";

/// Waits until this node can found or join. The configuration of a node that founds has no `join`.
pub(super) async fn settle(mut config: Config, pool: &Pool) -> Result<Config, ServerError> {
    let Some(founder) = config.founder.clone() else { return Ok(config) };
    if data_dir::recorded(&config.data)?.is_some() {
        return Ok(config);
    }
    config.validate_first()?;
    let own = config.advertise.clone().unwrap_or_else(|| config.listen.clone());
    let mut others: Vec<String> = config.join.iter().filter(|address| **address != own).cloned().collect();
    // The refusal that is logged is that of the last one.
    others.sort_by_key(|address| *address == founder);
    let mut last_notice: Option<Instant> = None;
    loop {
        let refusal = if others.is_empty() {
            "`join` names no other node".to_owned()
        } else {
            match ask_leader(pool, &others, ReadMountInfo, ASK_TIME).await {
                Ok(_) => return Ok(config),
                Err(error) => error.detail,
            }
        };
        if last_notice.is_none_or(|last| last.elapsed() >= NOTICE_INTERVAL) {
            last_notice = Some(Instant::now());
            if own != founder {
                warn!(
                    "waiting for a node of the cluster: {refusal}; only {founder} creates one, and this node is {own}"
                );
            } else if let Some(cluster) = stored_cluster(&config).await? {
                warn!(
                    "the store holds cluster {cluster}, so this node waits to join it ({refusal}); start its other \
                     nodes, use `pando backup restore`, or give a new cluster another `object_store`"
                );
            } else if let Some(permit) = missing_permit(&config) {
                warn!(
                    "the store's directory is empty; mount it, or create the file {} to found a cluster",
                    permit.display()
                );
            } else {
                config.join.clear();
                return Ok(config);
            }
        }
        sleep(ROUND_PAUSE).await;
    }
}

fn missing_permit(config: &Config) -> Option<PathBuf> {
    let permit = Path::new(config.object_store.strip_prefix("file://")?).join(PERMIT_FILE);
    (!permit.exists()).then_some(permit)
}

/// The token with which the founder's cluster begins.
pub(super) fn token(config: &Config) -> Result<pando_types::request::Secret, ServerError> {
    let file = config.token_file.as_deref().expect("`validate_first` requires it with a founder");
    read_token_file(file)?.filter(|token| token.0.len() >= TOKEN_LENGTH_MIN).ok_or_else(|| {
        let why =
            format!("a new cluster needs {TOKEN_LENGTH_MIN} random characters, like `openssl rand -hex 16` prints");
        ServerError::WeakToken { path: file.into(), why }
    })
}

/// The id of a cluster that has used the store. A founding that was interrupted before its data
/// directory was written leaves a folder with neither a mark nor a segment, which does not count.
async fn stored_cluster(config: &Config) -> Result<Option<String>, ServerError> {
    let folders =
        Store::folders(&config.object_store, config.s3_endpoint.as_deref(), Environment::of_process()).await?;
    let is_id = |name: &String| name.len() == CLUSTER_ID_LENGTH && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    for cluster in folders.into_iter().filter(is_id) {
        let location =
            StoreConfig { url: config.object_store.clone(), s3_endpoint: config.s3_endpoint.clone(), cluster };
        let store = Store::find(&location).await?;
        if store.owner_mark(NodeId(1)).await?.is_some() || store.list().try_next().await?.is_some() {
            return Ok(Some(location.cluster));
        }
    }
    Ok(None)
}
