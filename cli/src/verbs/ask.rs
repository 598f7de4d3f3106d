//! `pando ask QUESTION`: a model writes the query, which is shown and run.

use std::process::ExitCode;

use anyhow::Context;
use pando_insight::ask::ModelChoice;
use pando_insight::endpoint::EndpointKind;
use pando_insight::looks::ModelLooks;
use serde_json::json;

use crate::cluster::model_flags::EndpointFlags;
use crate::cluster::query_target::{QueryLimitFlags, QueryTarget, TIME_DEFAULT};
use crate::output::{self, Text, rows};

/// Ask a question about the files in plain words, through a language model of your choice
///
/// The model gets the question, the schema, the time, your user name and the path of DIR. It
/// answers with a query. The API key for its endpoint is read from PANDO_MODEL_KEY.
#[derive(Debug, clap::Args)]
pub struct AskArgs {
    /// The question, for example "which checkpoints of run-7 can be deleted?"
    #[arg(value_name = "QUESTION")]
    question: String,
    #[command(flatten)]
    target: QueryTarget,
    /// The model's OpenAI-compatible endpoint, like http://127.0.0.1:8080/v1
    #[arg(long, value_name = "URL", env = "PANDO_MODEL_ENDPOINT", hide_env_values = true)]
    endpoint: Option<String>,
    /// The model's name; OpenAI and Ollama need it
    #[arg(long, value_name = "NAME", env = "PANDO_MODEL")]
    model: Option<String>,
    /// Send the first rows of the result to the model, and print its summary
    #[arg(long, alias = "summarize", env = "PANDO_SUMMARISE")]
    summarise: bool,
    /// Let the model inspect directories, search, and trace lineage before it answers; this sends
    /// file names to the model
    #[arg(long, env = "PANDO_MODEL_LOOK")]
    look: bool,
    /// Let the model read the start of files, their samples, and README texts
    #[arg(long, env = "PANDO_MODEL_CONTENTS")]
    contents: bool,
    #[command(flatten)]
    endpoints: EndpointFlags,
    #[command(flatten)]
    limits: QueryLimitFlags,
}

pub async fn run(args: &AskArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let base = args.endpoint.as_deref().context(
        "no model is set; give an OpenAI-compatible endpoint with --endpoint or PANDO_MODEL_ENDPOINT, \
         like http://127.0.0.1:8080/v1",
    )?;
    let endpoint = args.endpoints.endpoint(EndpointKind::CHAT, base, args.model.clone())?;
    let search = args.endpoints.search()?;
    let mut runner = args.target.runner(args.limits.or(TIME_DEFAULT)).await?;
    // Without a look or a summary, no row goes to the model.
    runner.scope.hides_text = !args.contents && (args.look || args.summarise);
    let place = args.target.place(&runner).await?;
    let around = ModelLooks { runner, place, search };
    let ModelChoice { query, report, explanation, looks } = endpoint.choose(&around, args.look, &args.question).await?;
    let print_lines = |text: &str| output::print(false, &json!(null), text.lines().collect::<Text>());
    if !as_json {
        let looked = looks.iter().map(|look| format!("-- looked: {} {}\n", json!(look.tool), json!(look.argument)));
        let comments = looked.chain(explanation.lines().map(|line| format!("-- {line}\n")));
        let values = query.arguments.iter().map(|(name, value)| format!("-- with :{name} = {value}\n"));
        let sql = query.sql.lines().filter(|line| report.is_none() || !line.starts_with("--"));
        print_lines(&(comments.chain(values).chain(sql.map(|line| format!("{line}\n"))).collect::<String>() + "\n"))?;
    }
    let answer = rows::collect(&around.runner, &query).await?;
    if !as_json {
        rows::print_table(&answer, true)?;
    }
    let summary = if args.summarise { Some(endpoint.summarise(&args.question, &query, &answer).await?) } else { None };
    if as_json {
        let json = json!({
            "report": report.map(|report| report.name), "sql": query.sql, "arguments": query.arguments,
            "explanation": explanation, "columns": answer.columns, "rows": answer.rows, "total": answer.total.rows,
            "total_is_exact": answer.total.is_exact, "summary": summary, "looks": looks,
        });
        output::print(true, &json, "")?;
    } else if let Some(summary) = summary {
        print_lines(&format!("\n{}", summary.trim()))?;
    }
    Ok(ExitCode::SUCCESS)
}
