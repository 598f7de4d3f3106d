//! `pando report NAME`: the answer to a common question, as a table or a chart.

use std::process::ExitCode;

use anyhow::Context;
use pando_insight::chart;
use pando_insight::reports::{REPORTS, SqlReport};
use serde_json::{Value, json};

use crate::cluster::UsageError;
use crate::cluster::query_target::{QueryLimitFlags, QueryTarget, TIME_DEFAULT};
use crate::output::rows::{self, CsvFlag};
use crate::output::{self, Text, size};

/// Show who uses the space, what grew, and what is unused or stored twice
#[derive(Debug, clap::Args)]
pub struct ReportArgs {
    /// Name of the report; without it, the reports are listed
    #[arg(value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    target: QueryTarget,
    /// Print at most this many rows [default: 20]
    #[arg(long, value_name = "N", env = "PANDO_REPORT_LIMIT")]
    limit: Option<u32>,
    /// For the reports `directories` and `growth`: show this many levels of directories [default:
    /// 1]
    #[arg(long, value_name = "N", env = "PANDO_REPORT_DEPTH")]
    depth: Option<u32>,
    /// For the reports `cold`, `checkpoints` and `cleanup`: list what was not used for this many
    /// days; for `heat`: sum over this many days [default: 30 for `cold`, and otherwise 7]
    #[arg(long, value_name = "N", env = "PANDO_REPORT_DAYS")]
    days: Option<u32>,
    /// For the reports `checkpoints` and `cleanup`: keep the newest N of each run [default: 3]
    #[arg(long, value_name = "N", env = "PANDO_REPORT_KEEP")]
    keep: Option<u32>,
    /// For the reports `largest` and `duplicates`: leave out files below this size [default: 0 for
    /// `largest`, 1M for `duplicates`]
    #[arg(long, value_name = "SIZE", value_parser = size::parse, env = "PANDO_REPORT_MIN_SIZE")]
    min_size: Option<u64>,
    /// For the report `growth`: the name or path of the earlier snapshot
    #[arg(long, value_name = "SNAPSHOT", env = "PANDO_REPORT_FROM")]
    from: Option<String>,
    /// For the report `growth`: the later snapshot [default: the current state]
    #[arg(long, value_name = "SNAPSHOT", env = "PANDO_REPORT_TO")]
    to: Option<String>,
    /// For the report `duplicates`: read and compare all data of the files that may be identical
    #[arg(long, env = "PANDO_REPORT_VERIFY")]
    verify: bool,
    /// Print the report's SQL, which `pando query @FILE` runs
    #[arg(long, env = "PANDO_REPORT_SQL", conflicts_with_all = ["svg", "csv", "csv_exact"])]
    sql: bool,
    /// Print a bar chart in SVG
    #[arg(long, env = "PANDO_REPORT_SVG", conflicts_with_all = ["csv", "csv_exact"])]
    svg: bool,
    #[command(flatten)]
    format: CsvFlag,
    #[command(flatten)]
    limits: QueryLimitFlags,
}

pub async fn run(args: &ReportArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let Some(name) = &args.name else { return list(as_json) };
    let usage = |error: pando_insight::InsightError| anyhow::Error::msg(UsageError(error.to_string()));
    let report = SqlReport::named(name).map_err(usage)?;
    if args.sql {
        output::print(as_json, &json!({ "sql": report.sql }), report.sql.lines().collect::<Text>())?;
        return Ok(ExitCode::SUCCESS);
    }
    let ReportArgs { limit, depth, days, keep, min_size, from, to, verify, .. } = args;
    let arguments = json!({
        "limit": limit, "depth": depth, "days": days, "keep": keep, "min_size": min_size, "from": from, "to": to,
        "verify": verify.then_some(true),
    });
    let query = report.query(serde_json::from_value(arguments)?).map_err(usage)?;
    let runner = args.target.runner(args.limits.or(TIME_DEFAULT)).await?;
    if args.svg {
        let columns = report.chart().context("this report has no chart; leave out --svg")?;
        let answer = rows::collect(&runner, &query).await?;
        let place = args.target.place(&runner).await?;
        let title = format!("{}: {}, {} UTC", report.summary(), place.top, place.now);
        let svg = chart::bars(&title, &answer, columns, |number| rows::with_unit(columns.1, number));
        output::print(as_json, &json!({ "svg": svg }), svg.lines().collect::<Text>())?;
    } else {
        args.format.print(&runner, &query, as_json, true).await?;
    }
    Ok(ExitCode::SUCCESS)
}

fn list(as_json: bool) -> anyhow::Result<ExitCode> {
    let json: Value =
        REPORTS.iter().map(|report| json!({ "name": report.name, "summary": report.summary() })).collect();
    let rows: Vec<(&str, String)> = REPORTS.iter().map(|report| (report.name, report.summary().into())).collect();
    output::print(as_json, &json, output::table(&rows))?;
    Ok(ExitCode::SUCCESS)
}
