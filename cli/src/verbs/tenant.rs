//! `pando tenant create|list|show|set|delete`: teams that each see one tree as the file system.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use pando_client::TenantName;
use pando_client::project::{Limit, ProjectReport};
use pando_workflows::tenants::{self, pools};
use serde_json::{Value, json};

use crate::cluster::owner::DirectoryOwner;
use crate::cluster::{AdminConnection, ClusterArgs, root_path};
use crate::output::{self, Text, escape, reported_files, size};
use crate::project_flags::{QosFlags, QuotaFlags};

/// `pando fsck` names the rest.
const LINKS_SHOWN_MAX: usize = 10;

/// Give each team its own directory tree, which it sees as the whole file system
#[derive(Debug, clap::Args)]
pub struct TenantArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create a tenant on a new or an existing directory
    Create {
        #[command(flatten)]
        one: OneTenant,
        /// The tenant's root directory, as a path in a mount or from the root of the file system;
        /// it is created if missing [default: /NAME]
        #[arg(long, value_name = "PATH", env = "PANDO_TENANT_ROOT")]
        root: Option<PathBuf>,
        /// Owner and group of the root directory, as names or numbers; without GROUP, the user's
        /// primary group [default: you, if the directory is new]
        #[arg(long, value_name = "USER[:GROUP]", value_parser = DirectoryOwner::parse, env = "PANDO_TENANT_OWNER")]
        owner: Option<DirectoryOwner>,
        #[command(flatten)]
        settings: Box<Settings>,
    },
    /// List the tenants with their roots and usage
    List(ClusterArgs),
    /// Show the root, usage, quota and limits of a tenant
    #[command(alias = "get")]
    Show(OneTenant),
    /// Change the quota, limits, weight or pool of a tenant
    Set {
        #[command(flatten)]
        one: OneTenant,
        #[command(flatten)]
        settings: Box<Settings>,
    },
    /// Delete an empty tenant that is not mounted, and its root directory
    #[command(alias = "remove")]
    Delete {
        #[command(flatten)]
        one: OneTenant,
        /// Keep the root and its files as an ordinary directory, without quota and limits
        #[arg(long, env = "PANDO_TENANT_KEEP_ROOT")]
        keep_root: bool,
    },
}

#[derive(Debug, clap::Args)]
struct OneTenant {
    /// Name of the tenant: lower-case letters, digits and hyphens
    #[arg(value_name = "NAME")]
    name: TenantName,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, clap::Args)]
struct Settings {
    #[command(flatten)]
    quota: QuotaFlags,
    #[command(flatten)]
    qos: QosFlags,
    /// Give the tenant dedicated shards on the servers with this --pool; `none` removes the tenant
    /// from its pool
    #[arg(long = "pool", value_name = "NAME", env = "PANDO_TENANT_POOL")]
    own_pool: Option<String>,
}

impl Settings {
    fn pool(&self) -> Option<&str> {
        self.own_pool.as_deref().filter(|pool| *pool != "none")
    }
}

pub async fn run(args: &TenantArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let cluster = match &args.verb {
        Verb::List(cluster) => cluster.clone(),
        Verb::Create { one, root, .. } => one.cluster.or_cluster_of(root.as_deref()),
        Verb::Show(one) | Verb::Set { one, .. } | Verb::Delete { one, .. } => one.cluster.clone(),
    };
    let connection = AdminConnection::open(&cluster).await?;
    let result = perform(&connection, &args.verb).await;
    connection.close().await?;
    let (json, text) = result?;
    output::print(as_json, &json, text)?;
    Ok(ExitCode::SUCCESS)
}

async fn perform(connection: &AdminConnection, verb: &Verb) -> anyhow::Result<(Value, Text)> {
    match verb {
        Verb::Create { one: OneTenant { name, cluster }, root, owner, settings } => {
            let root = match root {
                Some(root) => root_path::translate(connection, cluster, Path::new("/"), root).await?,
                None => Path::new("/").join(name.as_str()),
            };
            let apply = |quota, qos| anyhow::Ok((settings.quota.apply(quota)?, settings.qos.apply(qos)?));
            tenants::create(&connection.meta, name, &root, settings.pool(), apply).await?;
            if let Some(owner) = owner {
                tenants::set_owner(&connection.meta, name, owner.uid, owner.gid).await?;
            }
            if settings.pool().is_some() {
                let moved = set_pool(connection, name, settings.pool()).await;
                moved.with_context(|| format!("the tenant {name} is created, but without its pool"))?;
            }
            warn_of_crossing_links(connection, name, &root).await?;
            let (json, mut text) = show(connection, name).await?;
            text.push(&format!(
                "try next: `pando cert client CA OUT --tenant {name}`, or `pando mount --tenant {name}`"
            ));
            Ok((json, text))
        }
        Verb::List(_) => list(connection).await,
        Verb::Show(one) => show(connection, &one.name).await,
        Verb::Set { one, settings } => {
            let has_flag = !settings.quota.is_empty() || !settings.qos.is_empty() || settings.own_pool.is_some();
            ensure!(has_flag, "nothing to set; give a flag like --bytes 10T or --ops 5000");
            let ProjectReport { id, project, .. } = tenants::find(&connection.meta, &one.name).await?;
            let new = (settings.quota.apply(project.quota)?, settings.qos.apply(project.qos)?);
            if settings.own_pool.is_some() {
                set_pool(connection, &one.name, settings.pool()).await?;
            }
            tenants::change(&connection.meta, id.directory(), (project.quota, project.qos), new).await?;
            show(connection, &one.name).await
        }
        Verb::Delete { one: OneTenant { name, .. }, keep_root } => {
            tenants::delete(&connection.meta, name, *keep_root).await?;
            let text = format!("the tenant {name} is deleted; revoke its certificates before you use the name again");
            Ok((json!({ "name": name, "deleted": true }), Text::from(&text)))
        }
    }
}

async fn set_pool(connection: &AdminConnection, name: &TenantName, pool: Option<&str>) -> anyhow::Result<()> {
    let may_share_shards = pools::set(&connection.meta, name, pool).await?;
    if may_share_shards {
        output::report("files of others may share these shards; only a new root that is created with --pool is apart");
    }
    Ok(())
}

async fn warn_of_crossing_links(connection: &AdminConnection, name: &TenantName, root: &Path) -> anyhow::Result<()> {
    let Some(files) = tenants::crossing_links(&connection.meta, name, root).await? else {
        output::report("hard links out of the tenant are not checked yet; run `pando fsck` once its state is ready");
        return Ok(());
    };
    for file in files.iter().take(LINKS_SHOWN_MAX) {
        output::report(&reported_files::crossing_link(file));
    }
    if files.len() > LINKS_SHOWN_MAX {
        output::report(&format!("`pando fsck` names all {} such files", files.len()));
    }
    Ok(())
}

async fn list(connection: &AdminConnection) -> anyhow::Result<(Value, Text)> {
    let mut rows = vec![["name", "state", "bytes", "inodes", "root", "pool"].map(str::to_owned)];
    let mut values = Vec::new();
    let placement = pools::placement(&connection.meta).await?;
    for report in tenants::list(&connection.meta).await? {
        let root = connection.watch(connection.meta.path_of(report.id.directory())).await?;
        let [bytes, inodes] = usage(&report);
        let pool = pools::of(&placement, report.id);
        rows.push([
            name(&report),
            state(&report).into(),
            bytes,
            inodes,
            escape::name(&root),
            pool.unwrap_or("-").into(),
        ]);
        values.push(as_value(&report, &root, pool));
    }
    Ok((values.into(), output::columns(&rows)))
}

async fn show(connection: &AdminConnection, tenant: &TenantName) -> anyhow::Result<(Value, Text)> {
    let report = tenants::find(&connection.meta, tenant).await?;
    let root = connection.watch(connection.meta.path_of(report.id.directory())).await?;
    let (qos, [bytes, inodes]) = (report.project.qos, usage(&report));
    let placement = pools::placement(&connection.meta).await?;
    let pool = pools::of(&placement, report.id);
    let rows = [
        ("name", Some(name(&report))),
        ("root", Some(escape::name(&root))),
        ("state", Some(state(&report).into())),
        ("bytes", Some(bytes)),
        ("inodes", Some(inodes)),
        ("operations", qos.ops.map(|ops| format!("{ops}/s at most"))),
        ("reserved", qos.reserve.map(|ops| format!("{ops} operations/s"))),
        ("read", qos.read_bytes.map(|bytes| format!("{}/s at most", size::show(bytes)))),
        ("write", qos.write_bytes.map(|bytes| format!("{}/s at most", size::show(bytes)))),
        ("weight", qos.weight.map(|weight| weight.to_string())),
        ("pool", pool.map(str::to_owned)),
    ];
    let known: Vec<_> = rows.into_iter().filter_map(|(label, value)| Some((label, value?))).collect();
    Ok((as_value(&report, &root, pool), output::table(&known)))
}

fn name(report: &ProjectReport) -> String {
    report.project.tenant.as_ref().map(TenantName::to_string).unwrap_or_default()
}

fn state(report: &ProjectReport) -> &'static str {
    if report.project.state.is_counting() { "counting" } else { "ready" }
}

/// The used bytes and inodes, each with its limits: `7 of 100 (soft 80)`.
fn usage(ProjectReport { project, used, .. }: &ProjectReport) -> [String; 2] {
    let describe = |used: u64, limit: Limit, show: fn(u64) -> String| {
        let hard = limit.hard.map(|hard| format!(" of {}", show(hard))).unwrap_or_default();
        let soft = limit.soft.map(|soft| format!(" (soft {})", show(soft))).unwrap_or_default();
        format!("{}{hard}{soft}", show(used))
    };
    [
        describe(used.bytes, project.quota.bytes, size::show),
        describe(used.inodes, project.quota.inodes, |count| count.to_string()),
    ]
}

fn as_value(report: &ProjectReport, root: &Path, pool: Option<&str>) -> Value {
    let ProjectReport { project, used, .. } = report;
    let amount = |used: u64, limit: Limit| json!({ "used": used, "hard": limit.hard, "soft": limit.soft });
    let value = json!({
        "name": project.tenant,
        "state": state(report),
        "bytes": amount(used.bytes, project.quota.bytes),
        "inodes": amount(used.inodes, project.quota.inodes),
        "grace_seconds": project.quota.is_set().then_some(project.quota.grace_seconds),
        "ops": project.qos.ops,
        "read": project.qos.read_bytes,
        "write": project.qos.write_bytes,
        "weight": project.qos.weight,
        "reserve": project.qos.reserve,
        "pool": pool,
    });
    output::with_name(value, "root", root)
}
