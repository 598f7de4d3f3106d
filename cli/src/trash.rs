//! `pando trash ...`: keeps, lists and restores deleted files.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use pando_client::{Change, Detail, Difference, FileKind, FileName, NamedSnapshot, Schedule, Timestamp};
use serde_json::json;

use crate::output::{self, Format, Listing, with_name};
use crate::place::{Place, SNAPSHOTS, absolute, must_be_mounted, must_be_writable};
use crate::snapshot::{self, schedule};
use crate::tls::Certificates;
use crate::{clone, escape};

/// What the snapshots of a trash are called, before their time.
const NAME: &[u8] = b"trash";
const SECOND: Duration = Duration::from_secs(1);
/// More snapshots of one trash would leave few for others.
const KEPT_MAX: u32 = 1024;

/// Keep deleted files for some time, list them, and restore them
#[derive(Debug, clap::Args)]
pub struct Trash {
    #[command(subcommand)]
    what: What,
    #[command(flatten)]
    certificates: Certificates,
}

#[derive(Debug, clap::Subcommand)]
enum What {
    /// Keep the deleted files of a directory tree for some time
    Keep {
        /// A directory in a mount
        directory: PathBuf,
        /// Retention time, like 7days
        #[arg(value_parser = humantime::parse_duration)]
        time: Duration,
        /// Interval between snapshots; a file that existed for a shorter time may not be kept
        #[arg(long, value_name = "TIME", default_value = "10m", value_parser = humantime::parse_duration, env = "PANDO_TRASH_EVERY")]
        every: Duration,
    },
    /// List the deleted files with their deletion times
    List {
        /// A directory that has a trash
        directory: PathBuf,
        #[command(flatten)]
        listing: Listing,
    },
    /// Restore the last kept version of a deleted file or tree
    Restore {
        /// Original path of the deleted file or tree
        path: PathBuf,
        /// Restore to this path instead
        #[arg(long, value_name = "PATH", env = "PANDO_TRASH_TO")]
        to: Option<PathBuf>,
    },
    /// Permanently delete the contents of the trash
    Empty {
        /// A directory that has a trash
        directory: PathBuf,
    },
    /// Turn the trash off, and permanently delete its contents
    End {
        /// A directory that has a trash
        directory: PathBuf,
    },
}

/// Something that was deleted.
struct Deleted {
    path: PathBuf,
    kind: FileKind,
    /// After this time, and before the next snapshot.
    after: SystemTime,
}

pub async fn run(args: &Trash, as_json: bool) -> anyhow::Result<ExitCode> {
    let certificates = &args.certificates;
    match &args.what {
        What::Keep { directory, time, every } => {
            let directory = keep(directory, *time, *every, certificates).await?;
            let shown = humantime::format_duration(*time);
            let text = format!("what is deleted in {} is kept for {shown}", directory.display());
            output::print(as_json, &with_name(json!({ "seconds": time.as_secs() }), "directory", &directory), &text)?;
        }
        What::List { directory, listing } => list(directory, certificates, listing.format(as_json)?).await?,
        What::Restore { path, to } => {
            let (path, kept) = find(path, to.as_deref(), certificates).await?;
            return clone::to(&kept, to.as_deref().unwrap_or(&path), certificates, as_json).await;
        }
        What::Empty { directory } => {
            let count = empty(directory, certificates, false).await?;
            output::print(as_json, &json!({ "snapshots": count }), "the trash is empty")?;
        }
        What::End { directory } => {
            let count = empty(directory, certificates, true).await?;
            let text = format!("what is deleted in {} is gone from now on", directory.display());
            output::print(as_json, &json!({ "snapshots": count }), &text)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// A directory's trash.
struct Kept {
    top: Place,
    directory: PathBuf,
    /// Its own snapshots, the oldest first.
    snapshots: Vec<NamedSnapshot>,
}

impl Kept {
    async fn of(directory: &Path, certificates: &Certificates) -> anyhow::Result<Kept> {
        let directory = directory.canonicalize().with_context(|| directory.display().to_string())?;
        let top = Place::find(&directory, certificates).await?;
        let mut snapshots = top.meta.snapshots_of_directories(vec![top.inode]).await?;
        // Others may have been given a name like it.
        let schedule = Schedule { directory: top.inode, name: FileName::new(NAME)?, every: 1, keep: 1 };
        snapshots.retain(|snapshot| schedule.has_made(&snapshot.name));
        snapshots.sort_by_key(|snapshot| snapshot.snapshot.generation);
        Ok(Kept { top, directory, snapshots })
    }

    fn place(&self, snapshot: &NamedSnapshot) -> PathBuf {
        self.directory.join(SNAPSHOTS).join(snapshot.name.to_string())
    }

    fn refuse_none(&self) -> anyhow::Result<()> {
        let shown = escape::shell(&self.directory);
        ensure!(!self.snapshots.is_empty(), "{shown} has no trash; `pando trash keep {shown} 7days` begins one");
        Ok(())
    }

    async fn deleted(&self) -> anyhow::Result<Vec<Deleted>> {
        // Of a file that was deleted more than once, the last time.
        let mut deleted: BTreeMap<Vec<u8>, (FileKind, SystemTime)> = BTreeMap::new();
        let below = |snapshot: &NamedSnapshot| Path::new(SNAPSHOTS).join(snapshot.name.to_string());
        for (at, snapshot) in self.snapshots.iter().enumerate() {
            let before = self.top.below(&below(snapshot)).await?;
            let next = match self.snapshots.get(at + 1) {
                Some(next) => self.top.below(&below(next)).await?,
                None => self.top.inode,
            };
            let after = UNIX_EPOCH + Duration::from_nanos(u64::try_from(snapshot.created.0).unwrap_or_default());
            let mut tell = |found: Difference| {
                if found.change == Change::Removed {
                    deleted.insert(found.path, (found.kind, after));
                }
            };
            self.top.meta.diff(before, next, Detail::All, &mut tell).await?;
        }
        // What was put back is not missing any more, and of a tree its top is enough.
        let mut tops: Vec<Deleted> = Vec::new();
        let mut last: Option<PathBuf> = None;
        for (path, (kind, after)) in deleted {
            let path = self.directory.join(OsStr::from_bytes(&path));
            let is_below = last.as_ref().is_some_and(|last| path.starts_with(last));
            if !is_below && fs::symlink_metadata(&path).is_err() {
                last = (kind == FileKind::Directory).then(|| path.clone());
                tops.push(Deleted { path, kind, after });
            }
        }
        Ok(tops)
    }
}

async fn keep(
    directory: &Path,
    time: Duration,
    every: Duration,
    certificates: &Certificates,
) -> anyhow::Result<PathBuf> {
    // One more: what is deleted just before a snapshot is made is in the one before that.
    let count = u32::try_from(time.as_secs().div_ceil(every.as_secs().max(1)) + 1).ok();
    let count = count.filter(|count| *count <= KEPT_MAX).with_context(|| {
        format!("that takes more than {KEPT_MAX} snapshots; add --every with a longer time, like 1h")
    })?;
    let directory = directory.canonicalize().with_context(|| directory.display().to_string())?;
    let top = Place::find(&directory, certificates).await?;
    let set = schedule::set(&top, &directory, NAME, every, Some(count)).await;
    top.meta.close().await;
    set.map(|()| directory)
}

async fn list(directory: &Path, certificates: &Certificates, format: Format) -> anyhow::Result<()> {
    let kept = Kept::of(directory, certificates).await?;
    kept.refuse_none()?;
    let deleted = kept.deleted().await;
    kept.top.meta.close().await;
    let deleted = deleted?;
    if format == Format::Null {
        return output::print_null(deleted.iter().map(|deleted| &deleted.path));
    }
    let name = |deleted: &Deleted| {
        let mut name = deleted.path.clone().into_os_string();
        name.push(if deleted.kind == FileKind::Directory { "/" } else { "" });
        name
    };
    let rows = deleted
        .iter()
        .map(|found| [humantime::format_rfc3339_seconds(found.after).to_string(), escape::name(name(found))]);
    let rows: Vec<[String; 2]> = [["deleted after", "path"].map(str::to_owned)].into_iter().chain(rows).collect();
    let values = deleted.iter().map(|deleted| {
        let after = deleted.after.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        with_name(json!({ "deleted_after": after }), "path", name(deleted))
    });
    output::print(format == Format::Json, &json!({ "deleted": values.collect::<Vec<_>>() }), output::columns(&rows))
}

/// An absolute path, and where it is in the newest snapshot of a trash that has it.
/// Deleted directories above it are made again as they were, if the target (`to`) is in them.
async fn find(path: &Path, to: Option<&Path>, certificates: &Certificates) -> anyhow::Result<(PathBuf, PathBuf)> {
    let path = std::path::absolute(path).with_context(|| path.display().to_string())?;
    let path = absolute(&path).unwrap_or(path);
    let target = std::path::absolute(to.unwrap_or(&path))?;
    for directory in path.ancestors().skip(1).filter(|directory| directory.is_dir()) {
        let below = path.strip_prefix(directory)?;
        if must_be_mounted(directory).is_err() {
            break;
        }
        let kept = Kept::of(directory, certificates).await?;
        let all = kept.snapshots.iter().rev().map(|snapshot| kept.place(snapshot));
        if let Some(then) = all.into_iter().find(|then| fs::symlink_metadata(then.join(below)).is_ok()) {
            for above in below.ancestors().skip(1).collect::<Vec<_>>().into_iter().rev() {
                let now = directory.join(above);
                if target.parent().is_some_and(|parent| parent.starts_with(&now)) && fs::symlink_metadata(&now).is_err()
                {
                    must_be_writable(directory)?;
                    DirBuilder::new().mode(0o700).create(&now).with_context(|| now.display().to_string())?;
                    let (from, to) = (kept.top.at(&then.join(above)).await?, kept.top.at(&now).await?);
                    kept.top.meta.copy_attributes(from, to).await?;
                }
            }
            return Ok((path.clone(), then.join(below)));
        }
    }
    bail!("{} is in no trash; `pando trash list DIRECTORY` shows what is", path.display())
}

/// Deletes what is kept: how many snapshots. `end`: keeps nothing any more.
async fn empty(directory: &Path, certificates: &Certificates, end: bool) -> anyhow::Result<usize> {
    let kept = Kept::of(directory, certificates).await?;
    kept.refuse_none()?;
    must_be_writable(&kept.directory)?;
    let schedules = schedule::of(&kept.top.meta, &kept.top).await?;
    let known = schedules.into_iter().find(|schedule| schedule.name.as_bytes() == NAME);
    match known {
        Some(_) if end => schedule::end(&kept.top, &kept.directory, NAME).await?,
        // As long as it is kept there is always a snapshot: a new one is made first.
        Some(known) => loop {
            let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos() as i64;
            let name = known.name_at(Timestamp(now)).context("the clock is wrong")?;
            match snapshot::make(&kept.directory.join(SNAPSHOTS).join(name.to_string())) {
                // Their names tell them apart by the second.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => tokio::time::sleep(SECOND / 4).await,
                made => break made?,
            }
        },
        None => {}
    }
    kept.top.meta.close().await;
    for snapshot in &kept.snapshots {
        let path = kept.place(snapshot);
        match fs::remove_dir(&path) {
            // The cluster has deleted it meanwhile, since it was old.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => removed.with_context(|| format!("cannot delete {}", path.display()))?,
        }
    }
    Ok(kept.snapshots.len())
}
