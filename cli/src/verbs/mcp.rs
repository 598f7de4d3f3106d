//! `pando mcp META[/DIRECTORY]`: reports and read-only SQL for an assistant.

use std::process::ExitCode;
use std::time::Duration;

use pando_insight::looks::ModelLooks;

use crate::cluster::model_flags::EndpointFlags;
use crate::cluster::query_target::{QueryLimitFlags, QueryTarget};

/// Assistants give up on a tool after about this time.
const TIME_DEFAULT: Duration = Duration::from_secs(60);

/// Serve reports and read-only SQL to an AI assistant, using the Model Context Protocol on standard
/// input and output
#[derive(Debug, clap::Args)]
pub struct McpArgs {
    #[command(flatten)]
    target: QueryTarget,
    /// Let the assistant read the start of files, their samples, and README texts
    #[arg(long, env = "PANDO_MODEL_CONTENTS")]
    contents: bool,
    #[command(flatten)]
    endpoints: EndpointFlags,
    #[command(flatten)]
    limits: QueryLimitFlags,
}

pub async fn run(args: &McpArgs) -> anyhow::Result<ExitCode> {
    let search = args.endpoints.search()?;
    let mut runner = args.target.runner(args.limits.or(TIME_DEFAULT)).await?;
    runner.scope.hides_text = !args.contents;
    let place = args.target.place(&runner).await?;
    pando_insight::mcp::serve(ModelLooks { runner, place, search }).await?;
    Ok(ExitCode::SUCCESS)
}
