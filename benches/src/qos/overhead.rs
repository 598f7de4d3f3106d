//! Compares creates on three servers: without projects, in a tenant, and below a distant quota.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use pando_types::InodeId;
use pando_types::command::NewNode;
use pando_types::project::{Limit, ProjectChange, Quota};
use tokio::runtime::Runtime;

use super::{directory, make_tenant, set};
use crate::cluster::{Running, create, rate};
use crate::options::PANDO;
use crate::report::Results;

pub const TENANT: &str = "create in one tenant, against none";
pub const QUOTA: &str = "create below a quota, against none";

const CALLERS: usize = 64;
/// The servers take turns this often, so that a slow moment affects them all.
const ROUNDS: u32 = 150;

pub fn measure(results: &mut Results, folder: &Path, time: Duration) -> Result<()> {
    Runtime::new()?.block_on(compare(results, folder, time))
}

async fn compare(results: &mut Results, folder: &Path, time: Duration) -> Result<()> {
    let mut servers = Vec::new();
    for name in ["none", "tenant", "quota"] {
        std::fs::create_dir(folder.join(name))?;
        let running = Running::start(&folder.join(name), 1, 1).await?;
        let root = directory(&running.clients[0], InodeId::ROOT, name).await?;
        servers.push((running, root));
    }
    make_tenant(&servers[1].0.clients[0], servers[1].1, "only").await?;
    let far = Limit { hard: Some(1 << 40), ..Limit::default() };
    let quota = Quota { bytes: far, inodes: far, ..Quota::default() };
    set(&servers[2].0.clients[0], servers[2].1, ProjectChange::Quota(quota)).await?;

    for round in 0..ROUNDS as usize {
        let mut rates = [0.0; 3];
        for at in (0..3).map(|turn| (turn + round) % 3) {
            let (meta, root) = (servers[at].0.clients[0].clone(), servers[at].1);
            let call = move |n| {
                let meta = meta.clone();
                async move { create(&meta, root, &format!("{round}-{n:09}"), NewNode::File).await.map(drop) }
            };
            rates[at] = rate(CALLERS, time / ROUNDS, call).await?;
        }
        results.add("create without projects", "ops/s", PANDO, rates[0]);
        results.add(TENANT, "%", PANDO, 100.0 * rates[1] / rates[0]);
        results.add(QUOTA, "%", PANDO, 100.0 * rates[2] / rates[0]);
    }
    for (running, _) in servers {
        running.stop().await?;
    }
    Ok(())
}
