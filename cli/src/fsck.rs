//! `pando fsck [META]`: every invariant of the metadata, on a running server or on a folder at rest.
//! Also compares the replicas of each shard.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use pando_client::Comparison;
use serde_json::{Value, json};

use crate::address::{Connection, Which};
use crate::output;

/// Check the metadata and compare its replicas; of a stopped server too
#[derive(Debug, clap::Args)]
pub struct Fsck {
    #[command(flatten)]
    which: Which,
    /// Seconds that it may take
    #[arg(long, value_name = "SECONDS", default_value_t = 3600, env = "PANDO_FSCK_TIMEOUT")]
    timeout: u64,
}

/// Runs the verb. The exit code is 1 when something is broken.
pub async fn run(args: &Fsck, as_json: bool) -> anyhow::Result<ExitCode> {
    let connection = Connection::open_or_start(&args.which).await?;
    let (begun, time_max) = (Instant::now(), Duration::from_secs(args.timeout));
    let checked = match connection.meta.fsck(time_max).await {
        Ok(report) => {
            let left = time_max.saturating_sub(begun.elapsed());
            connection.meta.compare_replicas(left).await.map(|comparisons| (report, comparisons))
        }
        Err(error) => Err(error),
    };
    connection.close().await?;
    let (mut report, comparisons) = checked.map_err(|e| anyhow!(e.detail))?;
    report.problems.extend(comparisons.iter().filter_map(Comparison::problem));
    let clean = report.problems.is_empty();
    let json = json!({
        "clean": clean,
        "inodes": report.inodes,
        "problems": report.problems,
        "orphans": report.orphans,
        "dead_segments": report.dead_segments,
        "replicas": comparisons.iter().map(as_value).collect::<Vec<_>>(),
    });
    let mut text: output::Text = report.problems.iter().collect();
    text.push(coverage(&comparisons));
    text.push(&format!(
        "{}: {} inodes checked, {} problems; waiting to be collected: {} orphans, {} dead segments",
        if clean { "clean" } else { "DAMAGED" },
        report.inodes,
        report.problems.len(),
        report.orphans,
        report.dead_segments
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
