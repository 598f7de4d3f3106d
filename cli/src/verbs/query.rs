//! `pando query SQL`: one SELECT over the live metadata.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use pando_client::input;
use pando_insight::limits::SQL_BYTES_MAX;
use pando_insight::{InsightError, reports, schema};
use serde_json::{Value, json};

use crate::cluster::UsageError;
use crate::cluster::query_target::{QueryLimitFlags, QueryTarget, TIME_DEFAULT};
use crate::output::rows::CsvFlag;
use crate::output::{self, Text};

/// Run an SQL query over the metadata of the file system
#[derive(Debug, clap::Args)]
pub struct QueryArgs {
    /// One SELECT in SQLite's dialect; @FILE reads it from a file, and - from standard input
    #[arg(value_name = "SQL", required_unless_present = "schema")]
    sql: Option<String>,
    #[command(flatten)]
    target: QueryTarget,
    /// Print the tables and their columns
    #[arg(long, env = "PANDO_SCHEMA")]
    schema: bool,
    /// Set the statement's parameter :NAME to VALUE; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = argument, env = "PANDO_QUERY_SET")]
    set: Vec<(String, Value)>,
    #[command(flatten)]
    format: CsvFlag,
    #[command(flatten)]
    limits: QueryLimitFlags,
}

/// A value is a number or a truth value if it is written like one, and otherwise text.
fn argument(text: &str) -> Result<(String, Value), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write it like days=30")?;
    let parsed = serde_json::from_str(value).ok().filter(|value: &Value| value.is_number() || value.is_boolean());
    Ok((name.trim_start_matches(':').to_owned(), parsed.unwrap_or_else(|| value.into())))
}

fn statement(word: &str) -> anyhow::Result<String> {
    match word.strip_prefix('@').map(Path::new) {
        Some(path) => std::fs::File::open(path)
            .and_then(|file| input::read_text(file, SQL_BYTES_MAX))
            .with_context(|| format!("cannot read {}", path.display())),
        None if word == "-" => input::read_text(std::io::stdin(), SQL_BYTES_MAX).context("cannot read the statement"),
        None if is_file_name(word) => {
            let word = output::escape::shell(Path::new(word));
            Err(anyhow::Error::msg(UsageError(format!("{word} is not SQL; to run that file, write @{word}"))))
        }
        None => Ok(word.to_owned()),
    }
}

fn is_file_name(word: &str) -> bool {
    Path::new(word).is_file() || (word.ends_with(".sql") && !word.contains(char::is_whitespace))
}

pub async fn run(args: &QueryArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let Some(sql) = args.sql.as_deref().filter(|_| !args.schema) else {
        let text = schema::describe();
        output::print(as_json, &json!({ "schema": text }), text.lines().collect::<Text>())?;
        return Ok(ExitCode::SUCCESS);
    };
    let query = reports::with_defaults(&statement(sql)?, args.set.iter().cloned().collect());
    let runner = args.target.runner(args.limits.or(TIME_DEFAULT)).await?;
    args.format.print(&runner, &query, as_json, false).await?;
    if query.sql.contains('"')
        && let Err(InsightError::Statement(why)) = runner.check(&query).await
    {
        output::report(&format!("warning: a word in double quotes was taken for text: {why}"));
    }
    Ok(ExitCode::SUCCESS)
}
