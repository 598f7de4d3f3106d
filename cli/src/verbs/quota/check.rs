//! `pando quota check`: compares the recorded usage of quotas with a count of their inodes.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use pando_client::project::{Amount, ProjectCheck};
use pando_workflows::project::ListedProject;
use serde_json::{Value, json};

use crate::cluster::project_target::ProjectScope;
use crate::output::{self, Text, human, projects, size, time};

#[derive(Debug, clap::Args)]
pub struct CheckArgs {
    #[command(flatten)]
    scope: ProjectScope,
    /// Time limit
    #[arg(long, alias = "time-max", value_name = "TIME", value_parser = time::parse_limit)]
    #[arg(default_value = "1h", env = "PANDO_QUOTA_TIMEOUT")]
    timeout: Duration,
}

/// The exit code is 1 if a usage differs from its count.
pub async fn run(args: &CheckArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let checks = args.scope.open().await?.check_projects(args.timeout).await;
    let checks = checks.map_err(|error| anyhow!(error.detail))?;
    let checks: BTreeMap<_, _> = checks.into_iter().map(|check| (check.id, check)).collect();
    let listed = args.scope.list_with_above().await?;
    let rows: Vec<_> = listed.iter().filter_map(|project| Some((project, *checks.get(&project.report.id)?))).collect();
    let is_clean = rows.iter().all(|(_, check)| check.recorded == check.counted);
    let json = json!({ "clean": is_clean, "quotas": rows.iter().map(as_value).collect::<Value>() });
    output::print(as_json, &json, as_text(&rows))?;
    Ok(if is_clean { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn as_value((project, check): &(&ListedProject, ProjectCheck)) -> Value {
    let object = json!({
        "recorded": projects::amount_value(check.recorded),
        "counted": projects::amount_value(check.counted),
        "snapshots_only": projects::amount_value(check.snapshots_only),
        "counting": project.report.project.state.is_counting(),
    });
    projects::with_identity(object, project)
}

fn as_text(checks: &[(&ListedProject, ProjectCheck)]) -> Text {
    let shown = |amount: Amount| format!("{}, {}", size::show(amount.bytes), human::count(amount.inodes, "inode"));
    let exact = |amount: Amount| format!("{} bytes and {}", amount.bytes, human::count(amount.inodes, "inode"));
    let mut rows = vec![["charged", "only in snapshots and trash", "directory"].map(str::to_owned)];
    rows.extend(
        checks
            .iter()
            .map(|(project, check)| [shown(check.counted), shown(check.snapshots_only), projects::name(project)]),
    );
    let (mut text, mut differences) = (output::columns(&rows), 0);
    for (project, check) in checks {
        let name = projects::name(project);
        if check.recorded != check.counted {
            differences += 1;
            text.push(&format!("{name} is charged {}, and has {}", exact(check.recorded), exact(check.counted)));
        } else if project.report.project.state.is_counting() {
            text.push(&format!("{name} is still being counted, so only a part of it was checked"));
        }
    }
    text.push(&match differences {
        0 => format!("clean: {} checked", human::count_as(checks.len(), "directory", "directories")),
        _ => format!("DIFFERENT: {differences} of {}; `pando fsck` looks for the cause", checks.len()),
    });
    text
}
