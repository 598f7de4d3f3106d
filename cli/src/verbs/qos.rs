//! `pando qos ...`: sets, shows and clears the rates and shares of directory trees and tenants.

use std::process::ExitCode;

use pando_client::project::{ProjectChange, QosPolicy};
use pando_workflows::project::{DirectoryProjects, ListedProject};
use serde_json::{Value, json};

use crate::cluster::UsageError;
use crate::cluster::project_target::{ProjectScope, ProjectTarget};
use crate::output::{self, Text, escape, projects};
use crate::project_flags::QosFlags;

/// Limit the metadata IOPS and the throughput of directory trees and tenants, and set their shares
#[derive(Debug, clap::Args)]
pub struct QosArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Set or change limits and shares; programs that reach a limit are throttled, and get no
    /// errors
    Set {
        #[command(flatten)]
        target: ProjectTarget,
        #[command(flatten)]
        policy: QosFlags,
    },
    /// Show the limits and shares of a directory, and those of the directories above it
    #[command(alias = "show")]
    Get(ProjectTarget),
    /// List the limits and shares at and below a directory, or in a whole cluster
    List(ProjectScope),
    /// Remove all rate limits and shares of a directory
    #[command(aliases = ["delete", "remove"])]
    Clear(ProjectTarget),
}

pub async fn run(args: &QosArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let found = match &args.verb {
        Verb::Set { policy, .. } if policy.is_empty() => {
            return Err(anyhow::Error::msg(UsageError("give a limit or a share, like --ops 5000 or --read 2G".into())));
        }
        Verb::Set { target, policy } => target.change(|old| policy.apply(old.qos).map(ProjectChange::Qos)).await?,
        Verb::Get(target) => target.read().await?,
        Verb::Clear(target) => target.change(|_| Ok(ProjectChange::Qos(QosPolicy::default()))).await?,
        Verb::List(scope) => return list(scope, as_json).await.map(|()| ExitCode::SUCCESS),
    };
    show(found, as_json).map(|()| ExitCode::SUCCESS)
}

fn has_policy(listed: &ListedProject) -> bool {
    listed.report.project.qos.is_set()
}

fn show(mut found: DirectoryProjects, as_json: bool) -> anyhow::Result<()> {
    found.own = found.own.filter(has_policy);
    found.above.retain(has_policy);
    let mut text = Text::default();
    if found.own.is_none() {
        let inherits = if found.above.is_empty() { "" } else { " of its own; it inherits these" };
        text.push(&format!("{} has no QoS policy{inherits}", escape::name(&found.path)));
    }
    if found.own.is_some() || !found.above.is_empty() {
        text.push(projects::qos_table(found.own.iter().chain(&found.above)));
    }
    output::print(as_json, &projects::applying_value(&found, "qos", projects::qos_value), text)
}

async fn list(scope: &ProjectScope, as_json: bool) -> anyhow::Result<()> {
    let mut listed = scope.list().await?;
    listed.retain(has_policy);
    let json = json!({ "policies": listed.iter().map(projects::qos_value).collect::<Value>() });
    output::print(as_json, &json, projects::qos_table(listed.iter()))
}
