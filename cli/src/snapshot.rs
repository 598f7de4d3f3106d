//! `pando snapshot ...`: creates, lists, compares, restores and deletes snapshots of a directory.

mod delete;
pub mod diff;
pub mod restore;
pub mod schedule;

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, anyhow, bail, ensure};
use pando_client::limits::{SNAPSHOTS_MAX, SNAPSHOTS_PER_USER_MAX, SNAPSHOTS_RESERVED, USER_SNAPSHOTS_MAX};
use serde_json::{Value, json};

use crate::output::{self, Format, Listing, with_name};
use crate::tls::Certificates;
use crate::{clone, escape, human};

/// Of nanoseconds, as decimal digits.
const CREATED_BYTES_MAX: usize = 20;
/// Several times what an election takes.
const PATIENCE: Duration = Duration::from_secs(20);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(100);

/// Create, compare, restore and delete snapshots; each can be read at DIR/.snap/NAME
#[derive(Debug, clap::Args)]
pub struct Snapshot {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, clap::Subcommand)]
enum What {
    /// Create a snapshot; the time does not depend on the number of files
    Create {
        /// A directory in a mount
        directory: PathBuf,
        /// Name of the new snapshot
        name: OsString,
    },
    /// List the snapshots of a directory, including those of its ancestors that contain it
    List {
        /// A directory in a mount
        directory: PathBuf,
        #[command(flatten)]
        listing: Listing,
    },
    /// Show the path and the creation time of a snapshot
    Show {
        /// A directory in a mount
        directory: PathBuf,
        /// Name of the snapshot
        name: OsString,
    },
    /// Show what has changed since a snapshot: + added, - removed, M changed, R renamed
    Diff {
        /// A directory in a mount
        directory: PathBuf,
        /// Name of the older snapshot
        before: OsString,
        /// Name of the newer snapshot [default: the current state]
        after: Option<OsString>,
        #[command(flatten)]
        listing: Listing,
        #[command(flatten)]
        certificates: Certificates,
    },
    /// Restore a directory from a snapshot without copying data; the current state is saved as a
    /// new snapshot
    Restore {
        /// A directory in a mount
        directory: PathBuf,
        /// Name of the snapshot
        name: OsString,
        /// Clone the snapshot to this path, and leave the directory unchanged
        #[arg(long, value_name = "PATH", env = "PANDO_SNAPSHOT_TO")]
        to: Option<PathBuf>,
        #[command(flatten)]
        certificates: Certificates,
    },
    /// Create snapshots of a directory periodically; without --every, list its schedules
    Schedule(schedule::Schedule),
    /// Delete snapshots; their space is freed in the background
    Delete(delete::Delete),
}

/// Makes a snapshot by its path, a new name in a `.snap`. It is refused while a shard has no
/// leader, which is waited for.
pub fn make(path: &Path) -> io::Result<()> {
    let begun = Instant::now();
    loop {
        match fs::create_dir(path) {
            Err(error) if error.kind() == ErrorKind::WouldBlock && begun.elapsed() < PATIENCE => sleep(PAUSE),
            made => return made.map_err(explain_limit),
        }
    }
}

/// Names the limit behind the errno of a refused snapshot.
fn explain_limit(error: io::Error) -> io::Error {
    let text = match error.kind() {
        ErrorKind::QuotaExceeded => format!(
            "a user may have {SNAPSHOTS_PER_USER_MAX} snapshots, all users together {USER_SNAPSHOTS_MAX}, and the \
             cluster's last {SNAPSHOTS_RESERVED} are kept for root; delete some with `pando snapshot delete`"
        ),
        ErrorKind::StorageFull => format!(
            "the cluster has its limit of {SNAPSHOTS_MAX} snapshots, or its servers' disks are full; `pando status` \
             tells which, and `pando snapshot delete` makes room"
        ),
        _ => return error,
    };
    io::Error::new(error.kind(), text)
}

/// As [`Path::is_dir`], but missing permission is an error.
fn is_directory(path: &Path) -> anyhow::Result<bool> {
    match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => bail!(
            "no permission to enter {}; use an account that has it, on a mount that does not squash it",
            path.display()
        ),
        found => Ok(found.is_ok_and(|found| found.is_dir())),
    }
}

pub fn run(args: &Snapshot, as_json: bool) -> anyhow::Result<ExitCode> {
    match &args.what {
        What::Create { directory, name } => {
            let path = place(directory, name)?;
            make(&path).map_err(|error| match error.kind() {
                ErrorKind::AlreadyExists => {
                    anyhow!("{} has a snapshot {} already", directory.display(), escape::name(name))
                }
                _ => anyhow!(error).context(format!("cannot create {}", path.display())),
            })?;
            output::print_path(as_json, &path)?;
        }
        What::List { directory, listing } => list(directory, listing.format(as_json)?)?,
        What::Show { directory, name } => {
            let path = exists(directory, name)?;
            let time = created(&path)?;
            let text = output::table(&[
                ("path", escape::name(&path)),
                ("made", humantime::format_rfc3339_seconds(time).to_string()),
                ("age", human::ago(time)),
            ]);
            output::print(as_json, &as_value(&path, time), &text)?;
        }
        What::Diff { directory, before, after, listing, certificates } => {
            crate::wait(diff::run(directory, before, after.as_deref(), certificates, listing.format(as_json)?))?;
        }
        What::Restore { directory, name, to: Some(to), certificates } => {
            return crate::wait(clone::to(&exists(directory, name)?, to, certificates, as_json));
        }
        What::Restore { directory, name, to: None, certificates } => {
            let restore::Restored { files, removed, before } =
                crate::wait(restore::run(directory, name, certificates))?;
            let text = format!(
                "{} is as it was in {}: {} came back, {} went; what it was before is in .snap/{before}",
                directory.display(),
                escape::name(name),
                human::count(files, "file"),
                human::count(removed, "name")
            );
            output::print(as_json, &json!({ "files": files, "removed": removed, "before": before }), &text)?;
        }
        What::Schedule(args) => crate::wait(schedule::run(args, as_json))?,
        What::Delete(args) => return delete::run(args, as_json),
    }
    Ok(ExitCode::SUCCESS)
}

/// Where a directory's snapshots are.
pub fn snapshots(directory: &Path) -> anyhow::Result<PathBuf> {
    let snapshots = directory.join(".snap");
    match fs::metadata(directory) {
        Ok(found) if !found.is_dir() => bail!("{} is no directory; name one in a mount", directory.display()),
        Ok(_) if !is_directory(&snapshots)? => {
            bail!("{} is not in a mount of Pando, or in a snapshot", directory.display())
        }
        found => found.map(|_| snapshots).with_context(|| directory.display().to_string()),
    }
}

/// The same of one that is there.
pub fn exists(directory: &Path, name: impl AsRef<OsStr>) -> anyhow::Result<PathBuf> {
    let (path, shown, name) = (place(directory, &name)?, escape::shell(directory), escape::name(&name));
    ensure!(
        is_directory(&path)?,
        "{shown} has no snapshot {name}; `pando snapshot list {shown}` shows those that it has"
    );
    Ok(path)
}

/// The path of a snapshot.
pub fn place(directory: &Path, name: impl AsRef<OsStr>) -> anyhow::Result<PathBuf> {
    let name = name.as_ref();
    if matches!(name.as_bytes(), b"" | b"." | b"..") || name.as_bytes().contains(&b'/') {
        bail!("a snapshot cannot be called {name:?}; take a name as of a file");
    }
    Ok(snapshots(directory)?.join(name))
}

fn list(directory: &Path, format: Format) -> anyhow::Result<()> {
    let mut found = Vec::new();
    for entry in fs::read_dir(snapshots(directory)?)? {
        let path = entry?.path();
        match created(&path) {
            // The caller may not enter this snapshot.
            Err(error) if error.downcast_ref() == Some(&rustix::io::Errno::ACCESS) => {}
            time => found.push((time.with_context(|| path.display().to_string())?, path)),
        }
    }
    found.sort();
    if format == Format::Null {
        return output::print_null(found.iter().map(|(_, path)| name_of(path)));
    }
    let mut rows = vec![["snapshot", "made", "age"].map(str::to_owned)];
    rows.extend(found.iter().map(|(time, path)| [escape::name(name_of(path)), human::date(*time), human::ago(*time)]));
    let snapshots: Vec<Value> = found.iter().map(|(time, path)| as_value(path, *time)).collect();
    output::print(format == Format::Json, &json!({ "snapshots": snapshots }), output::columns(&rows))
}

fn name_of(snapshot: &Path) -> &OsStr {
    snapshot.file_name().unwrap_or_default()
}

fn as_value(snapshot: &Path, created: SystemTime) -> Value {
    let seconds = created.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    with_name(with_name(json!({ "time": seconds }), "name", name_of(snapshot)), "path", snapshot)
}

/// When a snapshot was made.
pub fn created(snapshot: &Path) -> anyhow::Result<SystemTime> {
    let mut text = [0; CREATED_BYTES_MAX];
    let length = rustix::fs::getxattr(snapshot.as_os_str().as_bytes(), "pando.created", &mut text)?;
    Ok(UNIX_EPOCH + Duration::from_nanos(std::str::from_utf8(&text[..length])?.parse()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_name_or_no_mount_is_said() {
        let refused = |directory: &str, name: &str| place(Path::new(directory), name).unwrap_err().to_string();
        assert!(
            refused("/proc", "a/b").contains("cannot be called") && refused("/proc", "").contains("cannot be called")
        );
        assert!(
            refused("/proc", "x").contains("not in a mount") && refused("/proc/uptime", "x").contains("no directory")
        );
    }
}
