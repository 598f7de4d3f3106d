//! `pando cleanup DIR`: plans which checkpoints can go, and applies a saved plan.
//!
//! Not here: the rules (the report `cleanup`). Invariants: only what is in the saved plan, and in a
//! new one too, is deleted. Nothing is deleted before a snapshot has it.

mod plan_file;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail};
use pando_insight::place::QueryPlace;
use pando_insight::reports::SqlReport;
use pando_insight::runner::{QueryAnswer, QueryRunner};
use pando_workflows::{remove, snapshot};
use serde_json::json;

use self::plan_file::{CleanupPlan, PlanRules, PlannedDeletion};
use crate::cluster::query_target::{QueryLimitFlags, QueryTarget, TIME_DEFAULT};
use crate::output::{self, Text, escape, human, rows, size};

/// The checkpoints of one plan, and their text, which are in memory.
const CHECKPOINTS_MAX: u64 = 100_000;
const PLAN_BYTES_MAX: usize = 64 << 20;
/// Mounts report within this time that a job has just opened a checkpoint.
const REPORT_TIME: Duration = Duration::from_secs(5);

/// Plan which checkpoints can be deleted and what that frees, or apply such a plan
///
/// A plan never has the last or best checkpoint of a run, or one that a later run began from.
#[derive(Debug, clap::Args)]
pub struct CleanupArgs {
    #[command(flatten)]
    target: QueryTarget,
    /// Keep the newest N checkpoints of each run
    #[arg(long, value_name = "N", default_value_t = 3, env = "PANDO_CLEANUP_KEEP")]
    keep: u32,
    /// Keep those that were written or read within this many days
    #[arg(long, value_name = "N", default_value_t = 7, env = "PANDO_CLEANUP_DAYS")]
    days: u32,
    /// Also offer checkpoints that a program without a job's name has read, such as a backup
    #[arg(long, env = "PANDO_CLEANUP_IGNORE_UNKNOWN_READERS")]
    ignore_unknown_readers: bool,
    /// Write the plan to this new file, with a line for each deletion
    #[arg(long, value_name = "FILE", env = "PANDO_CLEANUP_SAVE", conflicts_with = "apply")]
    save: Option<PathBuf>,
    /// Make a snapshot of DIR, and delete what this plan lists; DIR must be in a mount
    #[arg(long, value_name = "FILE", env = "PANDO_CLEANUP_APPLY")]
    apply: Option<PathBuf>,
    #[command(flatten)]
    limits: QueryLimitFlags,
}

pub async fn run(args: &CleanupArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let saved = args.apply.as_deref().map(|file| CleanupPlan::read(file, PLAN_BYTES_MAX)).transpose()?;
    let runner = args.target.runner(args.limits.or(TIME_DEFAULT)).await?;
    let place = args.target.place(&runner).await?;
    if let Some(saved) = saved {
        return apply(saved, &runner, &place, as_json).await;
    }
    let CleanupArgs { keep, days, ignore_unknown_readers, .. } = *args;
    let rules = PlanRules { directory: place.top, keep, days, ignore_unknown_readers };
    let mut answer = judge(&runner, &rules).await?;
    let plan = CleanupPlan { rules, deletions: deletions_of(&answer) };
    if let Some(file) = &args.save {
        plan.write(file)?;
    }
    let freed: u64 = plan.deletions.iter().map(|deletion| deletion.freed_bytes).sum();
    if as_json {
        output::print(true, &json!({ "columns": answer.columns, "rows": answer.rows, "freed_bytes": freed }), "")?;
        return Ok(ExitCode::SUCCESS);
    }
    // The version is only for the check before a deletion.
    answer.columns.pop();
    rows::print_table(&answer, true)?;
    let next = args.save.as_ref().map_or("--save FILE writes the plan".into(), |file| {
        format!("read {0}, and then give --apply {0}", escape::shell(file))
    });
    let count = human::count(plan.deletions.len(), "checkpoint");
    let advice = if plan.deletions.is_empty() { String::new() } else { format!("; {next}") };
    output::print(false, &json!(null), &format!("{count} can go, which frees {}{advice}", size::show(freed)))?;
    Ok(ExitCode::SUCCESS)
}

async fn judge(runner: &QueryRunner, rules: &PlanRules) -> anyhow::Result<QueryAnswer> {
    let arguments = json!({
        "keep": rules.keep, "days": rules.days, "ignore_unknown_readers": rules.ignore_unknown_readers,
        "limit": CHECKPOINTS_MAX,
    });
    let query = SqlReport::named("cleanup")?.query(serde_json::from_value(arguments)?)?;
    let answer = runner.collect(&query, CHECKPOINTS_MAX, PLAN_BYTES_MAX).await?;
    if answer.total.rows > answer.rows.len() as u64 {
        bail!("there are too many checkpoints for one plan; give a smaller directory");
    }
    Ok(answer)
}

fn deletions_of(answer: &QueryAnswer) -> Vec<PlannedDeletion> {
    let deletion = |row: &Vec<serde_json::Value>| {
        let text = |column| answer.cell(row, column).as_str().unwrap_or_default().to_owned();
        let number = |column| answer.cell(row, column).as_i64().unwrap_or_default() as u64;
        PlannedDeletion {
            path: text("path"),
            reason: text("reason"),
            freed_bytes: number("freed_bytes"),
            version: text("version"),
        }
    };
    answer.rows.iter().filter(|row| answer.cell(row, "action") == "delete").map(deletion).collect()
}

async fn apply(
    saved: CleanupPlan,
    runner: &QueryRunner,
    place: &QueryPlace,
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    if saved.rules.directory != place.top {
        bail!("the plan is for {}, and not for {}; give that directory", saved.rules.directory, place.top);
    }
    let top = place.local_path(&place.top).context("a plan is applied through a mount; give a directory in one")?;
    tokio::time::sleep(REPORT_TIME).await;
    let answer = judge(runner, &saved.rules).await?;
    let present = deletions_of(&answer);
    let present: std::collections::HashSet<_> = present.iter().map(PlannedDeletion::identity).collect();
    let (due, changed): (Vec<_>, Vec<_>) = saved.deletions.iter().partition(|one| present.contains(&one.identity()));
    let mut left = Vec::new();
    let mut gone = Vec::new();
    for deletion in changed {
        let row = answer.rows.iter().find(|row| answer.cell(row, "path") == deletion.path.as_str());
        let kept =
            row.filter(|row| answer.cell(row, "action") == "keep").and_then(|row| answer.cell(row, "reason").as_str());
        if place.local_path(&deletion.path).is_none_or(|path| path.symlink_metadata().is_ok()) {
            left.push((&deletion.path, kept.unwrap_or("it is not what the plan has seen").to_owned()));
        } else {
            gone.push(&deletion.path);
        }
    }
    let snapshot = if due.is_empty() { None } else { Some(make_snapshot(&top)?) };
    let mut deleted = Vec::new();
    for deletion in due {
        let path = place.local_path(&deletion.path).context("the plan has a path outside its directory")?;
        match remove::remove(&path, true) {
            Ok(()) => deleted.push(&deletion.path),
            Err(error) => left.push((&deletion.path, format!("{:#}", anyhow::Error::from(error)))),
        }
    }
    let mut text = Text::from(&format!("{} deleted", human::count(deleted.len(), "checkpoint")));
    text.push(Text::from_iter(left.iter().map(|(path, reason)| format!("{path} stays: {reason}"))));
    text.push(Text::from_iter(gone.iter().map(|path| format!("{path} is gone already, or was renamed"))));
    if let Some(name) = snapshot.as_ref().and_then(|path| path.file_name()) {
        let words = format!("{} {}", escape::shell(&top), name.display());
        text.push(&format!("a snapshot still has them; `pando snapshot delete {words}` frees the space"));
    }
    let kept: Vec<_> = left.iter().map(|(path, reason)| json!({ "path": path, "reason": reason })).collect();
    let snapshot = snapshot.as_ref().map(|path| path.to_string_lossy());
    output::print(as_json, &json!({ "deleted": deleted, "kept": kept, "gone": gone, "snapshot": snapshot }), text)?;
    Ok(if left.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn make_snapshot(directory: &Path) -> anyhow::Result<PathBuf> {
    let name = format!("before-cleanup-{}", SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis());
    snapshot::create(directory, name.as_ref()).context("nothing is deleted without a snapshot")
}
