//! `pando mcp META[/DIRECTORY]`: reports and read-only SQL for an assistant.

use std::process::ExitCode;
use std::time::Duration;

use crate::cluster::query_target::{QueryLimitFlags, QueryTarget};

/// Assistants give up on a tool after about this time.
const TIME_DEFAULT: Duration = Duration::from_secs(60);

/// Serve reports and read-only SQL to an AI assistant, by the Model Context Protocol on standard
/// input and output
#[derive(Debug, clap::Args)]
pub struct McpArgs {
    #[command(flatten)]
    target: QueryTarget,
    #[command(flatten)]
    limits: QueryLimitFlags,
}

pub async fn run(args: &McpArgs) -> anyhow::Result<ExitCode> {
    let runner = args.target.runner(args.limits.or(TIME_DEFAULT)).await?;
    let place = args.target.place(&runner).await?;
    pando_insight::mcp::serve(runner, place).await?;
    Ok(ExitCode::SUCCESS)
}
