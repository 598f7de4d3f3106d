//! `pando fsck [META]`: checks the metadata invariants and compares the replicas of each shard.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use pando_client::Comparison;
use serde_json::{Value, json};

use crate::cluster::{AdminConnection, ClusterArgs};
use crate::output;
use crate::output::human::count;

/// Check the metadata and compare its replicas; also works on a stopped server's data
#[derive(Debug, clap::Args)]
pub struct FsckArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Time limit in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 3600, env = "PANDO_FSCK_TIMEOUT")]
    timeout: u64,
}

/// The exit code is 1 if the check finds damage.
pub async fn run(args: &FsckArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let connection = AdminConnection::open_or_start(&args.cluster).await?;
    let (start, time_max) = (Instant::now(), Duration::from_secs(args.timeout));
    let checked = connection.watch(async {
        let report = connection.meta.fsck(time_max).await?;
        Ok((report, connection.meta.compare_replicas(time_max.saturating_sub(start.elapsed())).await?))
    });
    let checked = checked.await;
    connection.close().await?;
    let (mut report, comparisons) = checked?;
    report.problems.extend(comparisons.iter().filter_map(Comparison::problem));
    let clean = report.problems.is_empty();
    let links_agree = report.names_of_others == report.links_from_others;
    let json = json!({
        "clean": clean,
        "links_agree": links_agree,
        "inodes": report.inodes,
        "problems": report.problems,
        "orphans": report.orphans,
        "dead_segments": report.dead_segments,
        "replicas": comparisons.iter().map(as_value).collect::<Vec<_>>(),
    });
    let mut text: output::Text = report.problems.iter().collect();
    if clean && !links_agree {
        text.push("links between shards were not checked, as they kept changing; run fsck again under less load");
    }
    text.push(coverage(&comparisons));
    text.push(&format!(
        "{}: {} checked, {}; waiting to be collected: {}, {}",
        if clean { "clean" } else { "DAMAGED" },
        count(report.inodes, "inode"),
        count(report.problems.len() as u64, "problem"),
        count(report.orphans, "orphan"),
        count(report.dead_segments, "dead segment")
    ));
    output::print(as_json, &json, &text)?;
    Ok(ExitCode::from(u8::from(!clean)))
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
