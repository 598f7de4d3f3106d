//! `pando cleanup DIR`: plans which checkpoints can go, and applies a saved plan.
//!
//! Not here: the rules (the report `cleanup`). The deletion is in `pando_workflows::cleanup`.

use std::collections::HashMap;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::bail;
use pando_insight::reports::SqlReport;
use pando_insight::runner::{QueryAnswer, QueryRunner};
use pando_workflows::cleanup::{self, CleanupOutcome, CleanupPlan, KeepReason, PlanReview, PlanRules, PlannedDeletion};
use serde_json::json;

use crate::cluster::query_target::{QueryLimitFlags, QueryTarget, TIME_DEFAULT};
use crate::output::{self, Text, escape, human, rows, size};

/// The checkpoints of one plan, and their text, which are in memory.
const CHECKPOINTS_MAX: u64 = 100_000;
const PLAN_BYTES_MAX: usize = 64 << 20;

/// Plan which checkpoints can be deleted and how much space that frees, or apply such a plan
///
/// Review a plan before you apply it: its rules can miss a checkpoint that you still need.
#[derive(Debug, clap::Args)]
pub struct CleanupArgs {
    #[command(flatten)]
    target: QueryTarget,
    /// Keep the newest N checkpoints of each run
    #[arg(long, value_name = "N", default_value_t = 3, env = "PANDO_CLEANUP_KEEP")]
    keep: u32,
    /// Keep checkpoints that were written or read within this many days
    #[arg(long, value_name = "N", default_value_t = 7, env = "PANDO_CLEANUP_DAYS")]
    days: u32,
    /// Also include checkpoints that were read by a program without a job name, such as a backup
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
        let applied = cleanup::apply(
            &saved,
            &place.top,
            |path| place.local_path(path),
            async |rules| review(&runner, rules).await,
        );
        return print_outcome(applied.await?, as_json);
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

async fn review(runner: &QueryRunner, rules: &PlanRules) -> anyhow::Result<PlanReview> {
    let answer = judge(runner, rules).await?;
    let mut reasons_to_keep = HashMap::new();
    for row in answer.rows.iter().filter(|row| answer.cell(row, "action") == "keep") {
        if let Some(path) = answer.cell(row, "path").as_str()
            && let Some(reason) = answer.cell(row, "reason").as_str()
        {
            reasons_to_keep.insert(path.to_owned(), reason.to_owned());
        }
    }
    Ok(PlanReview { deletions: deletions_of(&answer), reasons_to_keep })
}

fn print_outcome(outcome: CleanupOutcome, as_json: bool) -> anyhow::Result<ExitCode> {
    let CleanupOutcome { directory, snapshot, deleted, kept, gone } = outcome;
    let left: Vec<_> = kept.into_iter().map(|kept| (kept.path, describe(kept.reason))).collect();
    let mut text = Text::from(&format!("{} deleted", human::count(deleted.len(), "checkpoint")));
    text.push(Text::from_iter(left.iter().map(|(path, reason)| format!("{path} stays: {reason}"))));
    text.push(Text::from_iter(gone.iter().map(|path| format!("{path} is gone already, or was renamed"))));
    if let Some(name) = snapshot.as_ref().and_then(|path| path.file_name()) {
        let words = format!("{} {}", escape::shell(&directory), name.display());
        text.push(&format!("a snapshot still has them; `pando snapshot delete {words}` frees the space"));
    }
    let kept: Vec<_> = left.iter().map(|(path, reason)| json!({ "path": path, "reason": reason })).collect();
    let snapshot = snapshot.as_ref().map(|path| path.to_string_lossy());
    output::print(as_json, &json!({ "deleted": deleted, "kept": kept, "gone": gone, "snapshot": snapshot }), text)?;
    Ok(if left.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn describe(reason: KeepReason) -> String {
    match reason {
        KeepReason::Rule(explanation) => explanation,
        KeepReason::Changed => "it is not what the plan has seen".into(),
        KeepReason::RemovalFailed(error) => format!("{:#}", anyhow::Error::from(error)),
    }
}
