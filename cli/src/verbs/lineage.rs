//! `pando lineage PATH`: which jobs wrote a path and from what, and what was made from it.

use std::process::ExitCode;

use pando_insight::job::SqlQuery;
use pando_insight::looks::LINEAGE;
use pando_insight::place;
use pando_insight::runner::QueryAnswer;
use serde_json::Value;

use crate::cluster::UsageError;
use crate::cluster::query_target::{QueryLimitFlags, QueryTarget, TIME_DEFAULT};
use crate::output::rows::{self, CsvFlag};
use crate::output::{self, Text, escape};

/// Show which job wrote a checkpoint and what it had read, or which models have used a dataset
#[derive(Debug, clap::Args)]
#[command(mut_arg("directory", |path| path.value_name("PATH").help(
    "A file or directory in a mount, or HOST:PORT/PATH; with --meta or --data, a path in \
     the file system"
)))]
pub struct LineageArgs {
    #[command(flatten)]
    target: QueryTarget,
    #[command(flatten)]
    format: CsvFlag,
    #[command(flatten)]
    limits: QueryLimitFlags,
}

pub async fn run(args: &LineageArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    if !args.target.has_directory() {
        return Err(anyhow::Error::msg(UsageError("give the path of a checkpoint, a model or a dataset".into())));
    }
    let mut runner = args.target.runner(args.limits.or(TIME_DEFAULT)).await?;
    let path = place::widen(&mut runner);
    let query = SqlQuery { sql: LINEAGE.into(), arguments: [("path".into(), path.into())].into() };
    if as_json || args.format.is_given() {
        args.format.print(&runner, &query, as_json, false).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let answer = rows::collect(&runner, &query).await?;
    output::print(false, &Value::Null, sentences(&answer))?;
    if answer.total.rows > answer.rows.len() as u64 {
        output::report(&format!("these are {} of {} lines; --csv prints all", answer.rows.len(), answer.total.rows));
    }
    if answer.rows.iter().any(|row| answer.cell(row, "is_cut") == 1) {
        output::report("some records were not kept or cannot be read, so lines may be missing");
    }
    Ok(ExitCode::SUCCESS)
}

fn sentences(answer: &QueryAnswer) -> Text {
    let mut lines = Vec::new();
    let mut last_heading = String::new();
    for row in &answer.rows {
        let cell = |column: &str| answer.cell(row, column).as_str().map(escape::line);
        let word = |column: &str| cell(column).unwrap_or_default();
        let job = format!("the job {} of {}", word("job"), word("owner"));
        let (heading, other_end) = if word("direction") == "before" {
            (format!("{} was written by {job}, which had read:", word("output")), "input")
        } else {
            (format!("{} was read by {job}, which then wrote:", word("input")), "output")
        };
        if heading != last_heading {
            lines.push(heading.clone());
            last_heading = heading;
        }
        let kind = word(&format!("{other_end}_kind"));
        lines
            .push(cell(other_end).map_or("  nothing that is known here".into(), |path| format!("  {kind:10}  {path}")));
    }
    if lines.is_empty() {
        lines.push("no job is known to have written or read it; see PANDO_JOB in the manual".into());
    }
    lines.into_iter().collect()
}
