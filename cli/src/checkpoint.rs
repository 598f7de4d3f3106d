//! `pando checkpoint ...`: checkpoints that many ranks write and that appear atomically.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::UNIX_EPOCH;

use anyhow::Context;
use pando_client::checkpoint::{self, Progress};
use serde_json::json;

use crate::output::{self, Format, Listing, Text, with_name};
use crate::place::must_be_mounted;
use crate::process::{rank_of_launcher, rank_started};
use crate::reading::{Act, complain, for_tree, tree_bytes};
use crate::{escape, human, size};

/// Files that are checked at once.
const THREADS: usize = 16;

/// Publish, list, verify and delete checkpoints that many ranks write
#[derive(Debug, clap::Args)]
pub struct Checkpoint {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, clap::Subcommand)]
enum What {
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
        listing: Listing,
    },
    /// Read a whole checkpoint, bypassing caches, and verify its checksums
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

pub fn run(args: &Checkpoint, as_json: bool) -> anyhow::Result<ExitCode> {
    match &args.what {
        What::Begin { path } => {
            must_be_mounted(path)?;
            let staging = checkpoint::begin(path, rank_started()).with_context(|| path.display().to_string())?;
            output::print_path(as_json, &staging)?;
        }
        What::Done { path, rank, ranks } => {
            must_be_mounted(path)?;
            let (rank, ranks) = place_in_job(*rank, *ranks)?;
            let progress = checkpoint::done(path, rank, ranks, rank_started());
            let (published, text) = match progress.with_context(|| path.display().to_string())? {
                Progress::Published => (true, format!("{} is published", path.display())),
                Progress::Waiting(done) => {
                    (false, format!("{done} of {ranks} ranks {} done", if done == 1 { "is" } else { "are" }))
                }
            };
            output::print(as_json, &json!({ "published": published }), &text)?;
        }
        What::List { directory, listing } => list(directory, listing.format(as_json)?)?,
        What::Verify { path } => return verify(path, as_json),
        What::Discard { directory, dry_run } => {
            let paths = if *dry_run { unfinished(directory) } else { checkpoint::discard(directory) };
            deleted(directory, paths, *dry_run, as_json)?;
        }
        What::Prune { directory, keep, dry_run } => {
            let prune = if *dry_run { checkpoint::prunable } else { checkpoint::prune };
            deleted(directory, prune(directory, *keep as usize), *dry_run, as_json)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns (rank, number of ranks) from the flags, else from the launcher, else (0, 1).
fn place_in_job(rank: Option<u32>, ranks: Option<u32>) -> anyhow::Result<(u32, u32)> {
    let known = rank_of_launcher();
    match (rank.or(known.map(|known| known.0)), ranks.or(known.map(|known| known.1))) {
        (Some(rank), Some(ranks)) => Ok((rank, ranks)),
        (None, None | Some(1)) => Ok((0, 1)),
        (None, _) => anyhow::bail!("there are several ranks; give this one's number with --rank"),
        (_, None) => anyhow::bail!("give the number of ranks with --ranks"),
    }
}

fn unfinished(directory: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(checkpoint::list(directory)?.1.into_iter().map(|staged| staged.path).collect())
}

fn name(path: &Path) -> String {
    escape::name(path.file_name().unwrap_or_default())
}

fn deleted(directory: &Path, deleted: io::Result<Vec<PathBuf>>, dry_run: bool, as_json: bool) -> anyhow::Result<()> {
    let deleted = deleted.with_context(|| directory.display().to_string())?;
    let names: Vec<_> = deleted.iter().map(|path| path.to_string_lossy()).collect();
    let (key, outcome) = if dry_run { ("would_delete", "would be deleted") } else { ("deleted", "deleted") };
    let mut text = Text::from(&format!("{} {outcome}", human::count(names.len(), "checkpoint")));
    text.push(Text::from_iter(deleted.iter().map(|path| format!("  {}", name(path)))));
    output::print(as_json, &json!({ key: names }), text)
}

fn list(directory: &Path, format: Format) -> anyhow::Result<()> {
    let (whole, staged) = checkpoint::list(directory).with_context(|| directory.display().to_string())?;
    if format == Format::Null {
        return output::print_null(whole.iter().map(|found| &found.path));
    }
    let sizes: Vec<Option<u64>> = whole.iter().map(|found| tree_bytes(&found.path)).collect();
    let mut rows = vec![["checkpoint", "ranks", "size", "made", "age"].map(str::to_owned)];
    for (found, bytes) in whole.iter().zip(&sizes) {
        let size = bytes.map_or("?".into(), size::show);
        rows.push([name(&found.path), found.ranks.to_string(), size, human::date(found.time), human::ago(found.time)]);
    }
    for found in &staged {
        rows.push([
            name(&found.path),
            format!("{} so far", found.done),
            "-".into(),
            "-".into(),
            "being written".into(),
        ]);
    }
    let mut text = Text::from(&format!("{} in {}", human::count(whole.len(), "checkpoint"), escape::name(directory)));
    text.push(output::columns(&rows));
    let whole = whole.iter().zip(sizes).map(|(found, bytes)| {
        let seconds = found.time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        with_name(json!({ "ranks": found.ranks, "time": seconds, "bytes": bytes }), "path", &found.path)
    });
    let staged = staged.iter().map(|found| with_name(json!({ "done": found.done }), "path", &found.path));
    let json = json!({ "checkpoints": whole.collect::<Vec<_>>(), "staged": staged.collect::<Vec<_>>() });
    output::print(format == Format::Json, &json, text)
}

fn verify(path: &Path, as_json: bool) -> anyhow::Result<ExitCode> {
    let total = for_tree(Act::ReadStored, THREADS, path);
    let total = total.with_context(|| format!("cannot read {}", path.display()))?;
    complain(&total);
    let text = match total.failed {
        0 if total.files == 1 => format!("1 file is intact, {}", size::show(total.bytes)),
        0 => format!("all {} files are intact, {}", total.files, size::show(total.bytes)),
        failed => format!(
            "{} damaged or cannot be read; {} intact",
            human::count_as(failed, "file is", "files are"),
            human::count_as(total.files, "is", "are")
        ),
    };
    output::print(as_json, &json!({ "files": total.files, "bytes": total.bytes, "failed": total.failed }), &text)?;
    Ok(if total.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
