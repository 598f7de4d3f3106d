//! `pando insight read DIR`: describes files for the table `contents`. Also the hidden worker.

use std::process::ExitCode;
use std::time::Duration;

use pando_insight::reading::{self, ReadingCounts, ReadingOptions};
use pando_insight::runner::QueryRunner;
use pando_insight::worker;
use pando_process::signals;

use crate::cluster::query_target::{self, QueryLimitFlags, QueryTarget, TIME_DEFAULT};
use crate::output::{self, human, size};
use crate::runtime::block_on;

/// Find out what is in models and datasets, for `query` and `report`
#[derive(Debug, clap::Args)]
pub struct InsightArgs {
    #[command(subcommand)]
    action: InsightAction,
}

#[derive(Debug, clap::Subcommand)]
enum InsightAction {
    /// Read the headers of new and changed files, to describe models and datasets
    Read(Box<InsightReadArgs>),
    /// Run one query for the process that has started this one
    #[command(hide = true)]
    Worker,
}

#[derive(Debug, clap::Args)]
struct InsightReadArgs {
    #[command(flatten)]
    target: QueryTarget,
    /// Keep running, and look for new and changed files after each --interval
    #[arg(long, env = "PANDO_INSIGHT_FOLLOW")]
    follow: bool,
    /// Time between scans with --follow
    #[arg(long, value_name = "TIME", value_parser = query_target::duration, default_value = "5m")]
    #[arg(env = "PANDO_INSIGHT_INTERVAL")]
    interval: Duration,
    /// Skip smaller files, unless their names suggest a model or a dataset
    #[arg(long, value_name = "SIZE", value_parser = size::parse, default_value = "1M", env = "PANDO_INSIGHT_MIN_SIZE")]
    min_size: u64,
    /// Count the samples of tar, Arrow and JSON Lines files exactly; this can read nearly all their
    /// data
    #[arg(long, env = "PANDO_INSIGHT_COUNT_SAMPLES")]
    count_samples: bool,
}

/// The exit code is 1 if a file could not be read.
pub fn run(args: &InsightArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let InsightAction::Read(args) = &args.action else {
        worker::serve()?;
        return Ok(ExitCode::SUCCESS);
    };
    worker::lower_priority();
    block_on(async {
        let runner = args.target.connected_runner(QueryLimitFlags::default().or(TIME_DEFAULT)).await?;
        if args.follow {
            tokio::select! {
                error = follow(args, &runner, as_json) => return Err(error),
                () = signals::interrupted() => return Ok(ExitCode::SUCCESS),
            }
        }
        let counts = round(args, &runner, as_json).await?;
        Ok(if counts.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    })
}

/// Ends only if the first round fails. A later failure may be an outage that passes.
async fn follow(args: &InsightReadArgs, runner: &QueryRunner, as_json: bool) -> anyhow::Error {
    if let Err(error) = round(args, runner, as_json).await {
        return error;
    }
    loop {
        tokio::time::sleep(args.interval).await;
        if let Err(error) = round(args, runner, as_json).await {
            output::errors::report(&error);
        }
    }
}

async fn round(args: &InsightReadArgs, runner: &QueryRunner, as_json: bool) -> anyhow::Result<ReadingCounts> {
    let options = ReadingOptions { size_min: args.min_size, counts_samples: args.count_samples };
    let counts =
        reading::read_once(runner, options, |path, error| output::report(&format!("cannot read {path}: {error}")))
            .await?;
    let ReadingCounts { read, described, damaged, unchanged, skipped, failed } = counts;
    let read = human::count(read, "file");
    let text = format!(
        "read {read}: {described} of a known format, {damaged} damaged; {unchanged} unchanged, \
         {skipped} skipped as small, {failed} failed"
    );
    output::print(as_json, &serde_json::to_value(counts)?, &text)?;
    Ok(counts)
}
