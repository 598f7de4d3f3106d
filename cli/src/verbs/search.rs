//! `pando search WORDS`: the models, datasets and runs that fit a description.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::cluster::model_flags::EndpointFlags;
use crate::cluster::query_target::{QueryLimitFlags, QueryTarget, TIME_DEFAULT};
use crate::output::{self, human, rows};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Find models, datasets and runs by describing them in your own words
///
/// It searches what `pando insight read` has found: by meaning with --embeddings, and otherwise by
/// keywords.
#[derive(Debug, clap::Args)]
pub struct SearchArgs {
    /// What to search for, like "speech data in German with transcripts"
    #[arg(value_name = "WORDS")]
    words: String,
    #[command(flatten)]
    target: QueryTarget,
    /// Print at most this many results
    #[arg(long, value_name = "N", default_value_t = 10, env = "PANDO_SEARCH_LIMIT")]
    limit: u32,
    #[command(flatten)]
    endpoints: EndpointFlags,
    #[command(flatten)]
    limits: QueryLimitFlags,
}

pub async fn run(args: &SearchArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let search = args.endpoints.search()?;
    let runner = args.target.runner(args.limits.or(TIME_DEFAULT)).await?;
    let mut told = Instant::now();
    let on_progress = |left: usize| {
        if told.elapsed() >= PROGRESS_INTERVAL {
            output::report(&format!("the endpoint has yet to read {}; this is done once", human::count(left, "card")));
            told = Instant::now();
        }
    };
    let mut answer = search.find(&runner, &args.words, args.limit as usize, on_progress).await?;
    let total = std::mem::replace(&mut answer.total.rows, answer.rows.len() as u64);
    if as_json {
        let by = if search.endpoint.is_some() { "meaning" } else { "words" };
        output::print(true, &json!({ "columns": answer.columns, "rows": answer.rows, "total": total, "by": by }), "")?;
    } else if total == 0 {
        output::report("nothing fits; try other words, or run `pando insight read` if the files are new");
    } else {
        rows::print_table(&answer, false)?;
        if total > answer.total.rows {
            output::report(&format!("these are the best {} of {total}; --limit N shows N", answer.total.rows));
        }
    }
    Ok(ExitCode::SUCCESS)
}
