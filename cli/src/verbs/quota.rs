//! `pando quota ...`: sets, shows, checks and clears the limits on the size of directory trees.

mod check;

use std::process::ExitCode;

use pando_client::project::{ProjectChange, Quota};
use pando_workflows::project::DirectoryProjects;
use serde_json::{Value, json};

use crate::cluster::UsageError;
use crate::cluster::project_target::{ProjectScope, ProjectTarget};
use crate::output::{self, Text, escape, projects};
use crate::project_flags::QuotaFlags;

/// Limit the size and inode count of directory trees, and show their usage
#[derive(Debug, clap::Args)]
pub struct QuotaArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Set or change the quota of a directory; a large tree is counted in the background
    Set {
        #[command(flatten)]
        target: ProjectTarget,
        #[command(flatten)]
        limits: QuotaFlags,
    },
    /// Show the usage and the limits of a directory, and of the directories above it
    #[command(alias = "show")]
    Get(ProjectTarget),
    /// List the quotas at and below a directory, or in a whole cluster
    List(ProjectScope),
    /// Recount the usage and compare it with the recorded usage; exit with 1 if they differ
    Check(check::CheckArgs),
    /// Remove the quota of a directory
    #[command(aliases = ["delete", "remove"])]
    Clear(ProjectTarget),
}

pub async fn run(args: &QuotaArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let found = match &args.verb {
        Verb::Set { limits, .. } if limits.is_empty() => {
            return Err(anyhow::Error::msg(UsageError("give a limit, like --bytes 10T or --inodes 5M".into())));
        }
        Verb::Set { target, limits } => target.change(|old| limits.apply(old.quota).map(ProjectChange::Quota)).await?,
        Verb::Get(target) => target.read().await?,
        Verb::Clear(target) => target.change(|_| Ok(ProjectChange::Quota(Quota::default()))).await?,
        Verb::List(scope) => return list(scope, as_json).await.map(|()| ExitCode::SUCCESS),
        Verb::Check(args) => return check::run(args, as_json).await,
    };
    show(found, as_json).map(|()| ExitCode::SUCCESS)
}

fn show(mut found: DirectoryProjects, as_json: bool) -> anyhow::Result<()> {
    found.own.take_if(|own| !own.report.project.quota.is_set() && own.report.project.tenant.is_none());
    found.above.retain(|above| above.report.project.quota.is_set());
    let mut text = Text::default();
    if found.own.as_ref().is_none_or(|own| !own.report.project.quota.is_set()) {
        let inherits = if found.above.is_empty() { "" } else { " of its own; it inherits these" };
        text.push(&format!("{} has no quota{inherits}", escape::name(&found.path)));
    }
    if found.own.is_some() || !found.above.is_empty() {
        text.push(projects::quota_table(found.own.iter().chain(&found.above)));
    }
    output::print(as_json, &projects::applying_value(&found, "quota", projects::quota_value), text)
}

async fn list(scope: &ProjectScope, as_json: bool) -> anyhow::Result<()> {
    let mut listed = scope.list().await?;
    listed.retain(|listed| {
        let project = &listed.report.project;
        project.quota.is_set() || project.tenant.is_some() || projects::is_moving(&listed.report)
    });
    let json = json!({ "quotas": listed.iter().map(projects::quota_value).collect::<Value>() });
    output::print(as_json, &json, projects::quota_table(listed.iter()))
}
