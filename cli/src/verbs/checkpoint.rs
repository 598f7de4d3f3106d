//! `pando checkpoint ...`: checkpoints that many ranks write and that appear atomically.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::UNIX_EPOCH;

use pando_client::checkpoint::{CheckpointState, Progress, ResumeOrder, state};
use pando_process::process::rank;
use pando_workflows::checkpoint;
use serde_json::json;

use crate::cluster::location::MetaFlag;
use crate::output::{self, ListFormat, NullFlag, Text, escape, file_walk, human, size, with_name};

/// Publish, list, verify and delete checkpoints that many ranks write
#[derive(Debug, clap::Args)]
pub struct CheckpointArgs {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    meta: MetaFlag,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Print the directory to write a checkpoint into; every rank may call this
    Begin {
        /// The checkpoint, as DIRECTORY/NAME
        path: PathBuf,
    },
    /// Mark a rank as finished; the last rank publishes the checkpoint atomically
    Done {
        /// The checkpoint, as DIRECTORY/NAME
        path: PathBuf,
        /// Number of this rank, from 0 [default: from Slurm, Open MPI or PMI, else 0]
        #[arg(long, env = "RANK")]
        rank: Option<u32>,
        /// Number of ranks [default: from Slurm, Open MPI or PMI, else 1]
        #[arg(long, env = "WORLD_SIZE")]
        ranks: Option<u32>,
    },
    /// List the checkpoints of a directory, newest first
    List {
        /// Directory that holds the checkpoints
        directory: PathBuf,
        #[command(flatten)]
        listing: NullFlag,
    },
    /// Print the newest checkpoint that can be read, or nothing if the directory has no checkpoint
    Latest {
        /// Directory that holds the checkpoints
        directory: PathBuf,
    },
    /// Read a whole checkpoint, bypassing caches, and verify its file sizes and checksums
    Verify {
        /// The checkpoint, as DIRECTORY/NAME
        path: PathBuf,
    },
    /// Delete the unfinished checkpoints of a directory; do not run this while ranks write
    Discard {
        /// Directory that holds the checkpoints
        directory: PathBuf,
        /// Show what would be deleted, and delete nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete all but the newest checkpoints of a directory
    Prune {
        /// Directory that holds the checkpoints
        directory: PathBuf,
        /// Number of checkpoints to keep
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), env = "PANDO_CHECKPOINT_KEEP")]
        keep: u32,
        /// Show what would be deleted, and delete nothing
        #[arg(long)]
        dry_run: bool,
    },
}

pub fn run(args: &CheckpointArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    match &args.verb {
        Verb::Begin { path } => {
            output::print_path(as_json, &checkpoint::begin(&args.meta.in_mount(path)?, rank::start_time())?)?
        }
        Verb::Done { path, rank, ranks } => {
            let (rank, ranks) = rank::resolve(*rank, *ranks)?;
            let (published, text) = match checkpoint::done(&args.meta.in_mount(path)?, rank, ranks, rank::start_time())?
            {
                Progress::Published => (true, format!("{} is published", path.display())),
                Progress::Waiting(done) => {
                    (false, format!("{done} of {ranks} ranks {} done", if done == 1 { "is" } else { "are" }))
                }
            };
            output::print(as_json, &json!({ "published": published }), &text)?;
        }
        Verb::List { directory, listing } => list(&args.meta.in_mount(directory)?, listing.format(as_json)?)?,
        Verb::Latest { directory } => latest(&args.meta.in_mount(directory)?, as_json)?,
        Verb::Verify { path } => return verify(&args.meta.in_mount(path)?, as_json),
        Verb::Discard { directory, dry_run } => {
            let discarded = checkpoint::discard(&args.meta.in_mount(directory)?, *dry_run)?;
            let (json, text) = show_deleted(&discarded, *dry_run);
            output::print(as_json, &json, text)?;
        }
        Verb::Prune { directory, keep, dry_run } => {
            prune(&args.meta.in_mount(directory)?, *keep as usize, *dry_run, as_json)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn name(path: &Path) -> String {
    escape::name(path.file_name().unwrap_or_default())
}

fn prune(directory: &Path, keep: usize, dry_run: bool, as_json: bool) -> anyhow::Result<()> {
    let report = checkpoint::prune(directory, keep, dry_run)?;
    let (mut json, mut text) = show_deleted(&report.deleted, dry_run);
    let (kept, lines) = show_checkpoints(&report.kept_for_upload, "kept until the store has all of a newer one");
    json["kept_for_upload"] = kept;
    if !report.kept_for_upload.is_empty() {
        text.push(lines);
    }
    output::print(as_json, &json, text)
}

fn show_deleted(deleted: &[PathBuf], dry_run: bool) -> (serde_json::Value, Text) {
    let (key, outcome) = if dry_run { ("would_delete", "would be deleted") } else { ("deleted", "deleted") };
    let (paths, text) = show_checkpoints(deleted, outcome);
    (json!({ key: paths }), text)
}

fn show_checkpoints(paths: &[PathBuf], outcome: &str) -> (serde_json::Value, Text) {
    let mut text = Text::from(&format!("{} {outcome}", human::count(paths.len(), "checkpoint")));
    text.push(Text::from_iter(paths.iter().map(|path| format!("  {}", name(path)))));
    (paths.iter().map(|path| path.to_string_lossy()).collect(), text)
}

fn resume_order(directory: &Path) -> anyhow::Result<ResumeOrder> {
    let order = checkpoint::resume_order(directory)?;
    order.warnings().for_each(|warning| output::report(&warning));
    Ok(order)
}

fn latest(directory: &Path, as_json: bool) -> anyhow::Result<()> {
    let order = resume_order(directory)?;
    if let Some(path) = order.candidates.first() {
        return output::print_path(as_json, path);
    }
    anyhow::ensure!(
        order.unreadable.is_empty(),
        "no checkpoint in {} can be read; delete them to start from the beginning",
        escape::name(directory)
    );
    if as_json { output::print(true, &json!({ "path": null }), "") } else { Ok(()) }
}

fn list(directory: &Path, format: ListFormat) -> anyhow::Result<()> {
    if format == ListFormat::Null {
        return output::print_null(resume_order(directory)?.into_paths().iter());
    }
    let (published, unfinished) = checkpoint::list(directory)?;
    let states: Vec<Option<&str>> =
        published.iter().map(|item| state(&item.path).ok().map(CheckpointState::name)).collect();
    let sizes: Vec<Option<u64>> = published.iter().map(|item| checkpoint::size(&item.path)).collect();
    let mut rows = vec![["checkpoint", "ranks", "size", "made", "age", "state"].map(str::to_owned)];
    for ((item, bytes), state) in published.iter().zip(&sizes).zip(&states) {
        let size = bytes.map_or("?".into(), size::show);
        rows.push([
            name(&item.path),
            item.ranks.to_string(),
            size,
            human::date(item.time),
            human::ago(item.time),
            state.unwrap_or("?").into(),
        ]);
    }
    for item in &unfinished {
        rows.push([
            name(&item.path),
            format!("{} so far", item.done),
            "-".into(),
            "-".into(),
            "being written".into(),
            "-".into(),
        ]);
    }
    let mut text =
        Text::from(&format!("{} in {}", human::count(published.len(), "checkpoint"), escape::name(directory)));
    text.push(output::columns(&rows));
    let published = published.iter().zip(sizes).zip(states).map(|((item, bytes), state)| {
        let seconds = item.time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        with_name(json!({ "ranks": item.ranks, "time": seconds, "bytes": bytes, "state": state }), "path", &item.path)
    });
    let unfinished = unfinished.iter().map(|item| with_name(json!({ "done": item.done }), "path", &item.path));
    let json = json!({ "checkpoints": published.collect::<Vec<_>>(), "staged": unfinished.collect::<Vec<_>>() });
    output::print(format == ListFormat::Json, &json, text)
}

fn verify(path: &Path, as_json: bool) -> anyhow::Result<ExitCode> {
    let total = file_walk::with_progress(|on_event| checkpoint::verify(path, on_event))?;
    let text = match total.failed {
        0 if total.files == 1 => format!("1 file is intact, {}", size::show(total.bytes)),
        0 => format!("all {} files are intact, {}", total.files, size::show(total.bytes)),
        failed => format!(
            "{} damaged or cannot be read; {} intact",
            human::count_as(failed, "file is", "files are"),
            human::count_as(total.files, "is", "are")
        ),
    };
    file_walk::print(as_json, total, &text)
}
