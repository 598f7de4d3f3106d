//! `pando import s3://BUCKET[/PREFIX] DIR`: makes the objects of a bucket appear as files.
//!
//! Its subcommands help to retire the bucket afterwards.

mod copy;
mod status;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use pando_process::signals;
use pando_workflows::import::{ImportCounts, ImportEvent, ImportMode, ImportSource, ImportWatch, import};
use serde_json::json;

use crate::cluster::location::MetaFlag;
use crate::cluster::mount_relay::certificates_for;
use crate::output::progress::ProgressLine;
use crate::output::{self, human, size};
use crate::runtime::block_on;
use crate::tls::TlsFlag;

/// Make the objects of an S3 bucket appear as files, without copying their data
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct ImportArgs {
    #[command(subcommand)]
    verb: Option<Verb>,
    /// The bucket, or a prefix in it
    #[arg(value_name = "s3://BUCKET[/PREFIX]", required = true)]
    source: Option<String>,
    /// A directory in a mount; it is created if necessary
    #[arg(value_name = "DIR", required = true)]
    directory: Option<PathBuf>,
    /// Also replace and remove the files whose objects have changed or are gone
    #[arg(long, env = "PANDO_IMPORT_REFRESH")]
    refresh: bool,
    /// List the files that --refresh would replace or remove, and change nothing
    #[arg(long, requires = "refresh", env = "PANDO_IMPORT_DRY_RUN")]
    dry_run: bool,
    /// Refresh even if the bucket lists no files, omits a directory, or has a different endpoint;
    /// also remove copied files whose objects are gone
    #[arg(long, requires = "refresh")]
    force: bool,
    /// Endpoint of the bucket's S3 service, if it is not AWS
    #[arg(long, value_name = "URL", env = "PANDO_IMPORT_S3_ENDPOINT")]
    s3_endpoint: Option<String>,
    /// Profile in ~/.aws with the bucket's credentials; every mount needs a profile of this name
    #[arg(long, value_name = "NAME", env = "PANDO_IMPORT_PROFILE")]
    profile: Option<String>,
    #[command(flatten)]
    meta: MetaFlag,
    #[command(flatten)]
    certificates: TlsFlag,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    Status(status::ImportStatusArgs),
    Copy(copy::ImportCopyArgs),
}

pub fn run(args: &ImportArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    match &args.verb {
        Some(Verb::Status(args)) => block_on(status::run(args, as_json)),
        Some(Verb::Copy(args)) => copy::run(args, as_json),
        None => block_on(import_bucket(args, as_json)),
    }
}

async fn import_bucket(args: &ImportArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let url = args.source.clone().context("give a bucket")?;
    let directory = args.directory.as_ref().context("give a directory")?;
    let directory = args.meta.in_mount(directory)?;
    let tls = certificates_for(&directory, &args.certificates).read()?;
    let (endpoint, profile) = (args.s3_endpoint.clone(), args.profile.clone());
    let source = ImportSource { url, endpoint, profile };
    let mode = ImportMode { is_refresh: args.refresh, is_dry_run: args.dry_run, is_forced: args.force };
    let counts = import(&source, &directory, mode, tls.as_ref(), watch()).await?;
    let ImportCounts { listed, bytes, added, unchanged, replaced, outdated, removed, kept, skipped, .. } = counts;
    let json = json!({
        "listed": listed, "bytes": bytes, "added": added, "unchanged": unchanged, "replaced": replaced,
        "outdated": outdated, "removed": removed, "kept": kept, "skipped": skipped,
        "only_here": counts.only_here,
    });
    let heading = if args.dry_run { "nothing was changed; a refresh would give " } else { "" };
    output::print(as_json, &json, &format!("{heading}{}", describe(counts)))?;
    Ok(if skipped == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn watch() -> ImportWatch<'static> {
    let mut progress = ProgressLine::start();
    let on_event = move |event: ImportEvent<'_>| match event {
        ImportEvent::Skipped { key, why } => output::report(&format!("skipped the key {key:?}: {why}")),
        ImportEvent::Planned { action, path } => output::report(&format!("would {action} {path:?}")),
        ImportEvent::Progress(counts) => {
            progress
                .tick(|seconds| format!("so far {}, {:.0} keys/s", describe(counts), counts.listed as f64 / seconds));
        }
    };
    ImportWatch { on_event: Box::new(on_event), cancel: Box::pin(signals::interrupted()) }
}

fn describe(counts: ImportCounts) -> String {
    let others = [
        (counts.unchanged, "unchanged"),
        (counts.replaced, "replaced"),
        (counts.outdated, "outdated (--refresh replaces them)"),
        (counts.removed, "removed"),
        (counts.kept, "kept because they were written here"),
        (counts.only_here, "kept because they were copied in (--force removes them)"),
        (counts.skipped, "skipped"),
    ];
    let others: String =
        others.iter().filter(|(count, _)| *count > 0).map(|(n, what)| format!(", {n} {what}")).collect();
    let (keys, added) = (human::count(counts.listed, "key"), human::count(counts.added, "file"));
    format!("{keys} with {}: {added} added{others}", size::show(counts.bytes))
}
