//! The list of verbs, and the dispatch to them.
//!
//! Not here: the flags of a verb (its file in `verbs/`).

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use crate::runtime::block_on;
use crate::verbs;

mod help;
mod spellings;
pub mod usage;
mod variables;

/// A distributed file system for AI training
#[derive(Debug, Parser)]
#[command(name = "pando", version, propagate_version = true, disable_help_subcommand = false)]
pub struct Cli {
    /// Print JSON instead of text
    ///
    /// Errors and progress stay plain text on stderr.
    #[arg(long, global = true, env = "PANDO_JSON")]
    json: bool,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    #[cfg(all(feature = "mount", feature = "server"))]
    Up(verbs::up::UpArgs),
    #[cfg(feature = "server")]
    Server(verbs::server::ServerArgs),
    #[cfg(feature = "mount")]
    Mount(verbs::mount::MountArgs),
    #[cfg(feature = "mount")]
    Umount(verbs::umount::UmountArgs),
    #[cfg(feature = "mount")]
    #[command(hide = true)]
    Remount(verbs::remount::RemountArgs),
    #[cfg(feature = "mount")]
    #[command(hide = true)]
    Replace(verbs::replace::ReplaceArgs),
    #[cfg(feature = "mount")]
    Virtio(verbs::virtio::VirtioArgs),
    #[cfg(feature = "mount")]
    #[command(hide = true)]
    VirtioDevice(verbs::virtio::VirtioDeviceArgs),
    #[cfg(feature = "mount")]
    Cache(verbs::cache::CacheArgs),
    #[cfg(feature = "mount")]
    Csi(verbs::csi::CsiArgs),
    S3(verbs::s3::S3Args),
    Status(verbs::status::StatusArgs),
    Top(verbs::top::TopArgs),
    Dashboard(verbs::dashboard::DashboardArgs),
    Snapshot(verbs::snapshot::SnapshotArgs),
    Clone(verbs::clone::CloneArgs),
    Import(verbs::import::ImportArgs),
    Trash(verbs::trash::TrashArgs),
    Quota(verbs::quota::QuotaArgs),
    Du(verbs::du::DuArgs),
    Report(verbs::report::ReportArgs),
    Query(verbs::query::QueryArgs),
    Insight(verbs::insight::InsightArgs),
    Lineage(verbs::lineage::LineageArgs),
    Search(verbs::search::SearchArgs),
    Cleanup(verbs::cleanup::CleanupArgs),
    Ask(verbs::ask::AskArgs),
    Mcp(verbs::mcp::McpArgs),
    Qos(verbs::qos::QosArgs),
    Tenant(verbs::tenant::TenantArgs),
    Session(verbs::session::SessionArgs),
    Node(verbs::node::NodeArgs),
    Shard(verbs::shard::ShardArgs),
    Cluster(verbs::cluster::ClusterVerbArgs),
    Checkpoint(verbs::checkpoint::CheckpointArgs),
    Warm(verbs::warm::WarmArgs),
    Flush(verbs::flush::FlushArgs),
    Rm(verbs::rm::RmArgs),
    Cert(verbs::cert::CertArgs),
    Backup(verbs::backup::BackupArgs),
    Damaged(verbs::damaged::DamagedArgs),
    Fsck(verbs::fsck::FsckArgs),
    Gc(verbs::gc::GcArgs),
    Completions(verbs::completions::CompletionsArgs),
    #[command(hide = true)]
    ManPages(verbs::man_pages::ManPagesArgs),
}

/// The definition of the whole command line, with its help laid out.
fn definition() -> clap::Command {
    help::lay_out(Cli::command())
}

/// Runs the chosen verb.
pub fn run(cli: &Cli) -> anyhow::Result<ExitCode> {
    if works_through_mount(&cli.verb) {
        crate::output::outage_notice::watch(outage_wait_max(&cli.verb));
    }
    match &cli.verb {
        #[cfg(all(feature = "mount", feature = "server"))]
        Verb::Up(args) => verbs::up::run(args, cli.json),
        #[cfg(feature = "server")]
        Verb::Server(args) => block_on(verbs::server::run(args, Cli::command(), cli.json)),
        #[cfg(feature = "mount")]
        Verb::Mount(args) => verbs::mount::run(args, cli.json),
        #[cfg(feature = "mount")]
        Verb::Umount(args) => verbs::umount::run(args),
        #[cfg(feature = "mount")]
        Verb::Remount(args) => verbs::remount::run(args),
        #[cfg(feature = "mount")]
        Verb::Replace(args) => verbs::replace::run(args, cli.json),
        #[cfg(feature = "mount")]
        Verb::Virtio(args) => verbs::virtio::run(args, cli.json),
        #[cfg(feature = "mount")]
        Verb::VirtioDevice(args) => verbs::virtio::run_device(args),
        #[cfg(feature = "mount")]
        Verb::Cache(args) => verbs::cache::run(args, cli.json),
        #[cfg(feature = "mount")]
        Verb::Csi(args) => verbs::csi::run(args, cli.json),
        Verb::S3(args) => block_on(verbs::s3::run(args, cli.json)),
        Verb::Status(args) => block_on(verbs::status::run(args, cli.json)),
        Verb::Top(args) => verbs::top::run(args, cli.json),
        Verb::Dashboard(args) => block_on(verbs::dashboard::run(args, cli.json)),
        Verb::Snapshot(args) => verbs::snapshot::run(args, cli.json),
        Verb::Clone(args) => block_on(verbs::clone::run(args, cli.json)),
        Verb::Import(args) => verbs::import::run(args, cli.json),
        Verb::Trash(args) => block_on(verbs::trash::run(args, cli.json)),
        Verb::Tenant(args) => block_on(verbs::tenant::run(args, cli.json)),
        Verb::Session(args) => block_on(verbs::session::run(args, cli.json)),
        Verb::Node(args) => block_on(verbs::node::run(args, cli.json)),
        Verb::Shard(args) => block_on(verbs::shard::run(args, cli.json)),
        Verb::Cluster(args) => block_on(verbs::cluster::run(args, cli.json)),
        Verb::Quota(args) => block_on(verbs::quota::run(args, cli.json)),
        Verb::Du(args) => verbs::du::run(args, cli.json),
        Verb::Report(args) => block_on(verbs::report::run(args, cli.json)),
        Verb::Query(args) => block_on(verbs::query::run(args, cli.json)),
        Verb::Insight(args) => verbs::insight::run(args, cli.json),
        Verb::Lineage(args) => block_on(verbs::lineage::run(args, cli.json)),
        Verb::Search(args) => block_on(verbs::search::run(args, cli.json)),
        Verb::Cleanup(args) => block_on(verbs::cleanup::run(args, cli.json)),
        Verb::Ask(args) => block_on(verbs::ask::run(args, cli.json)),
        Verb::Mcp(args) => block_on(verbs::mcp::run(args)),
        Verb::Qos(args) => block_on(verbs::qos::run(args, cli.json)),
        Verb::Checkpoint(args) => verbs::checkpoint::run(args, cli.json),
        Verb::Warm(args) => verbs::warm::run(args, cli.json),
        Verb::Flush(args) => verbs::flush::run(args, cli.json),
        Verb::Rm(args) => verbs::rm::run(args, cli.json),
        Verb::Cert(args) => verbs::cert::run(args, cli.json),
        Verb::Backup(args) => block_on(verbs::backup::run(args, cli.json)),
        Verb::Damaged(args) => verbs::damaged::run(args, cli.json),
        Verb::Fsck(args) => block_on(verbs::fsck::run(args, cli.json)),
        Verb::Gc(args) => block_on(verbs::gc::run(args, cli.json)),
        Verb::Completions(args) => verbs::completions::run(args, definition()),
        Verb::ManPages(args) => verbs::man_pages::run(args, definition()),
    }
}

fn outage_wait_max(verb: &Verb) -> std::time::Duration {
    match verb {
        // These are steps of a job.
        Verb::Checkpoint(_) | Verb::Warm(_) => std::time::Duration::MAX,
        Verb::Flush(args) => args.timeout,
        _ => pando_client::RetryPolicy::default().deadline,
    }
}

fn works_through_mount(verb: &Verb) -> bool {
    use Verb::*;
    matches!(
        verb,
        Snapshot(_)
            | Clone(_)
            | Import(_)
            | Trash(_)
            | Quota(_)
            | Du(_)
            | Qos(_)
            | Checkpoint(_)
            | Warm(_)
            | Flush(_)
            | Damaged(_)
            | Rm(_)
            | Report(_)
            | Query(_)
            | Insight(_)
            | Lineage(_)
            | Search(_)
            | Cleanup(_)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn times_are_seconds_or_have_a_unit_in_every_verb() {
        for line in [
            "flush d --timeout",
            "fsck --timeout",
            "gc --time-max",
            "node drain 1 --timeout",
            "quota check --timeout",
            "cluster move-store file:///o --timeout",
            "top d --interval",
            "insight read --interval",
            "query SQL --time-max",
            "report --timeout",
            "ask why --model-timeout",
            "cert node ca out --valid",
            "snapshot schedule d --every",
            "trash keep d 7days --every",
            "quota set d --grace",
            #[cfg(feature = "mount")]
            "umount d --timeout",
            #[cfg(feature = "mount")]
            "mount h:1 d --retry",
            #[cfg(feature = "mount")]
            "mount h:1 d --slow-operation",
        ] {
            assert_eq!(parsed(&format!("{line} 300")).unwrap(), parsed(&format!("{line} 5m")).unwrap());
        }
        assert!(parsed("trash keep d 7").unwrap_err().to_string().contains("like 7days"));
    }

    #[test]
    fn aliases_mean_their_verbs() {
        for (alias, verb) in [
            ("tenant get t", "tenant show t"),
            ("snapshot get d s", "snapshot show d s"),
            ("cert get d", "cert show d"),
            ("quota show d", "quota get d"),
            ("qos show d", "qos get d"),
            ("tenant remove t", "tenant delete t"),
            ("snapshot remove d s", "snapshot delete d s"),
            ("node delete 1", "node remove 1"),
            ("quota delete d", "quota clear d"),
            ("qos remove d", "qos clear d"),
            ("s3 key delete K", "s3 key revoke K"),
            ("trash remove d", "trash end d"),
            ("snapshot schedule d --delete", "snapshot schedule d --end"),
        ] {
            assert_eq!(parsed(alias).unwrap(), parsed(verb).unwrap());
        }
    }

    /// The verb and its values.
    fn parsed(line: &str) -> Result<String, clap::Error> {
        Cli::try_parse_from(["pando"].into_iter().chain(line.split(' '))).map(|cli| format!("{:?}", cli.verb))
    }
}
