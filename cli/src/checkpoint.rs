//! `pando checkpoint ...`: checkpoints that many ranks write and that appear at once.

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

/// Write, list, check and delete checkpoints that appear at once when all ranks have written theirs
#[derive(Debug, clap::Args)]
pub struct Checkpoint {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, clap::Subcommand)]
enum What {
    /// Print the directory to write a checkpoint into; every rank may ask
    Begin {
        /// The checkpoint, as DIRECTORY/NAME
        path: PathBuf,
    },
    /// Say that a rank has written all its files; the last one makes the checkpoint appear
    Done {
        /// The checkpoint, as DIRECTORY/NAME
        path: PathBuf,
        /// Which rank, from 0 on; as Slurm, Open MPI or PMI say, or the only one, if nothing is said
        #[arg(long, env = "RANK")]
        rank: Option<u32>,
        /// How many there are
        #[arg(long, env = "WORLD_SIZE")]
        ranks: Option<u32>,
    },
    /// Show the checkpoints of a directory, the latest first
    List {
        /// The directory
        directory: PathBuf,
        #[command(flatten)]
        listing: Listing,
    },
    /// Read every byte of a checkpoint from where it is stored, and compare it with its checksum
    Verify {
        /// The checkpoint
        path: PathBuf,
    },
    /// Delete what was begun in a directory and is not whole; not while ranks write
    Discard {
        /// The directory
        directory: PathBuf,
        /// Show what would be deleted, and delete nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete all but the latest checkpoints of a directory
    Prune {
        /// The directory
        directory: PathBuf,
        /// How many to keep
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), env = "PANDO_CHECKPOINT_KEEP")]
        keep: u32,
        /// Show what would be deleted, and delete nothing
        #[arg(long)]
        dry_run: bool,
    },
}

/// Runs the verb.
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
                Progress::Published => (true, format!("{} is there", path.display())),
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

/// What is not said is known from the launcher. Without either there is one rank.
fn place_in_job(rank: Option<u32>, ranks: Option<u32>) -> anyhow::Result<(u32, u32)> {
    let known = rank_of_launcher();
    match (rank.or(known.map(|known| known.0)), ranks.or(known.map(|known| known.1))) {
        (Some(rank), Some(ranks)) => Ok((rank, ranks)),
        (None, None | Some(1)) => Ok((0, 1)),
        (None, _) => anyhow::bail!("there are several ranks; say with --rank which one this is"),
        (_, None) => anyhow::bail!("say with --ranks how many ranks there are"),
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
        0 if total.files == 1 => format!("1 file is right, {}", size::show(total.bytes)),
        0 => format!("all {} files are right, {}", total.files, size::show(total.bytes)),
        failed => format!(
            "{} damaged or cannot be read; {} right",
            human::count_as(failed, "file is", "files are"),
            human::count_as(total.files, "is", "are")
        ),
    };
    output::print(as_json, &json!({ "files": total.files, "bytes": total.bytes, "failed": total.failed }), &text)?;
    Ok(if total.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
