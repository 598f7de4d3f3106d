//! `pando fsck [META]`: checks the metadata invariants and compares the replicas of each shard.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use pando_client::meta::checks::{FsckReport, ReportedFile, StoreReport};
use pando_client::{Comparison, Errno, FsError, Meta};
use serde_json::{Value, json};

use crate::cluster::{AdminConnection, ClusterArgs};
use crate::output::human::count;
use crate::output::{self, reported_files, time};

/// Check the metadata and compare its replicas; also works on a stopped server's data
#[derive(Debug, clap::Args)]
pub struct FsckArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Time limit
    #[arg(long, alias = "time-max", value_name = "TIME", value_parser = time::parse_limit)]
    #[arg(default_value = "1h", env = "PANDO_FSCK_TIMEOUT")]
    timeout: Duration,
    /// Also check that the object store has every object in use, and list files with missing data
    #[arg(long, env = "PANDO_FSCK_STORE")]
    store: bool,
}

/// The results of all checks.
struct Findings {
    metadata: FsckReport,
    comparisons: Vec<Comparison>,
    crossing_links: Vec<ReportedFile>,
    /// `None` without `--store`.
    store: Option<StoreReport>,
}

/// The exit code is 1 if the check finds damage.
pub async fn run(args: &FsckArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let connection = AdminConnection::open_or_start(&args.cluster).await?;
    let findings = connection.watch(check(&connection.meta, args)).await;
    connection.close().await?;
    let findings = findings?;
    let is_clean = findings.metadata.problems.is_empty();
    output::print(as_json, &to_json(&findings), to_text(&findings))?;
    Ok(ExitCode::from(u8::from(!is_clean)))
}

async fn check(meta: &Meta, args: &FsckArgs) -> Result<Findings, FsError> {
    let start = Instant::now();
    let time_left = || args.timeout.saturating_sub(start.elapsed());
    let (mut metadata, comparisons) = tokio::try_join!(meta.fsck(time_left()), meta.compare_replicas(time_left()))?;
    metadata.problems.extend(comparisons.iter().filter_map(Comparison::problem));
    let crossing_links = match meta.links_between_tenants(time_left()).await {
        // Servers of an older release cannot search, and damage that stops the search comes first.
        Err(error) if error.errno == Errno::EOPNOTSUPP || !metadata.problems.is_empty() => Vec::new(),
        found => found?,
    };
    let store = if args.store { Some(meta.check_store(time_left()).await?) } else { None };
    let lost = store.iter().flat_map(|store| &store.lost_files).flat_map(reported_files::names);
    metadata.problems.extend(lost.map(|name| format!("the store lacks bytes of {name}")));
    Ok(Findings { metadata, comparisons, crossing_links, store })
}

fn to_json(Findings { metadata, comparisons, crossing_links, store }: &Findings) -> Value {
    let mut json = json!({
        "clean": metadata.problems.is_empty(),
        "links_agree": metadata.names_of_others == metadata.links_from_others,
        "inodes": metadata.inodes,
        "problems": metadata.problems,
        "orphans": metadata.orphans,
        "dead_segments": metadata.dead_segments,
        "replicas": comparisons.iter().map(as_value).collect::<Vec<_>>(),
        "crossing_links": reported_files::as_json(crossing_links),
    });
    if let Some(store) = store {
        json["segments"] = store.segments.into();
        json["lost_files"] = reported_files::as_json(&store.lost_files).into();
    }
    json
}

fn to_text(Findings { metadata, comparisons, crossing_links, store }: &Findings) -> output::Text {
    let is_clean = metadata.problems.is_empty();
    let mut text: output::Text = metadata.problems.iter().collect();
    if is_clean && metadata.names_of_others != metadata.links_from_others {
        text.push("links between shards were not checked, as they kept changing; run fsck again under less load");
    }
    for file in crossing_links {
        text.push(&reported_files::crossing_link(file));
    }
    text.push(coverage(comparisons));
    if let Some(store) = store {
        text.push(&format!("{} checked in the store", count(store.segments, "segment")));
    }
    text.push(&format!(
        "{}: {} checked, {}; waiting to be collected: {}, {}",
        if is_clean { "clean" } else { "DAMAGED" },
        count(metadata.inodes, "inode"),
        count(metadata.problems.len() as u64, "problem"),
        count(metadata.orphans, "orphan"),
        count(metadata.dead_segments, "dead segment")
    ));
    text
}

fn as_value(comparison: &Comparison) -> Value {
    // Digests are text: many JSON readers round integers above 2^53.
    let digests =
        comparison.digests.iter().map(|(node, digest)| json!({ "node": node.0, "digest": format!("{digest:016x}") }));
    let skipped = comparison.skipped.iter().map(|(node, reason)| json!({ "node": node.0, "reason": reason }));
    json!({
        "shard": comparison.shard.0,
        "index": comparison.index,
        "agree": comparison.agree(),
        "digests": digests.collect::<Vec<_>>(),
        "not_compared": skipped.collect::<Vec<_>>(),
    })
}

/// Lines that say which replicas were compared; none if every shard has only one.
fn coverage(comparisons: &[Comparison]) -> output::Text {
    let (mut text, mut compared, mut all) = (output::Text::default(), 0, 0);
    for Comparison { shard, digests, skipped, .. } in comparisons {
        (compared, all) = (compared + digests.len(), all + digests.len() + skipped.len());
        for (node, reason) in skipped {
            text.push(&format!(
                "the replica of shard {shard} on node {node} was not compared: {reason}; check again once it works"
            ));
        }
    }
    if all > comparisons.len() {
        text.push(&format!("{compared} of {all} replicas compared"));
    }
    text
}
