//! Stores the written data of a mount, unmounts it, and waits for the serving process to end.
//!
//! Invariant: the serving process is stopped only if it has no mount left in its own mount
//! namespace or in this one, and no visible process uses a copy in another namespace.

use std::ffi::OsStr;
use std::fs::{self, DirEntry, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::bail;
use nix::errno::Errno;
use nix::sys::statvfs::statvfs;
use pando_client_fuse::mount_table::Mount;

use crate::limits::SESSION_END_TIME_MAX;
use crate::mounts::{self, Unmounted};
use crate::process::Process;
use crate::progress::Progress;
use crate::{escape, mount_copies, output, reservation, size};

/// Interval between checks while waiting.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);
/// If `statvfs` takes longer than this, the mount cannot reach its servers.
const SILENCE_MIN: Duration = Duration::from_secs(4);
/// If `statvfs` takes longer than this, the mount hangs: its calls to servers time out after 30 s.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(40);

/// Unmount, and wait until all written data is stored
#[derive(Debug, clap::Args)]
pub struct Umount {
    /// The mount point
    #[arg(value_name = "DIR")]
    mountpoint: PathBuf,
    /// Unmount even if the mount is busy or closed files cannot be stored. Open files keep working
    /// until they are closed; unstored data may be lost
    #[arg(long)]
    force: bool,
    /// Seconds to wait for the serving process
    #[arg(long, value_name = "SECONDS", default_value_t = 300, env = "PANDO_UMOUNT_TIMEOUT")]
    timeout: u64,
}

/// Unmounts `mountpoint`. With `force`, detaches it even if it is busy or has unstored data.
pub fn run(args: &Umount) -> anyhow::Result<ExitCode> {
    // Resolving the path would block on a hanging mount, so `force` skips it.
    let point = if args.force { std::path::absolute(&args.mountpoint)? } else { mounts::absolute(&args.mountpoint)? };
    let time_max = Duration::from_secs(args.timeout);
    let mount = match mounts::at(&point)? {
        Some(mount) if mount.is_pando() => mount,
        Some(mount) => bail!("{} is a mount of {}, not of Pando; use `umount {0}`", escape::shell(&point), mount.kind),
        None => return stop_waiting_mount(&point, time_max),
    };
    let server = mounts::server(&mount);
    let answer = if args.force { Answer::Dead } else { store(&point, time_max) };
    let staging = match answer {
        Answer::Stored => staging(&point),
        Answer::Dead | Answer::Away => None,
        Answer::NotStored(error) => bail!(
            "{} stays mounted, because closed files cannot be stored ({error}; see its log); \
             fix the cause, or discard them with --force",
            point.display()
        ),
        Answer::Begun => bail!("{} does not answer; unmount it with --force", point.display()),
    };
    let (is_away, detach) = (matches!(answer, Answer::Away), matches!(answer, Answer::Dead));
    let users = users(&mount, server.as_ref(), args.force)?;
    if mounts::unmount(&point, detach)? == Unmounted::Busy {
        bail!("{} is busy: {}", point.display(), mounts::busy(&point));
    }
    if let Some(server) = server {
        if let Some(place) = still_mounted(&mount, &server) {
            output::report(&format!(
                "{} is unmounted; process {} goes on serving {place}",
                point.display(),
                server.pid
            ));
            return Ok(ExitCode::SUCCESS);
        }
        wait_for_end(&server, &mount, users, time_max)?;
    }
    if is_away {
        output::report("the metadata servers do not answer; check the mount's log for data that was not stored");
    }
    match staging.map(|folder| (bytes_below(&folder), folder)) {
        Some((left @ 1.., folder)) => bail!(
            "{} is unmounted, but {} are only in {}, because the upload to the object store failed; \
             mount again with this staging directory to store them",
            point.display(),
            size::show(left),
            folder.display()
        ),
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// The result of asking a mount to store all data.
enum Answer {
    /// There is no result yet.
    Begun,
    /// All data is stored, or this user may not open the mount.
    Stored,
    /// Storing failed or timed out.
    NotStored(io::Error),
    /// The mount cannot reach its metadata servers.
    Away,
    /// The serving process is gone.
    Dead,
}

/// Asks a mount to store its closed files.
fn store(point: &Path, time_max: Duration) -> Answer {
    let ((tell, told), path) = (mpsc::sync_channel(2), point.to_owned());
    // A blocked system call cannot be cancelled, so begin with `statvfs`, which has a time limit.
    std::thread::spawn(move || {
        let asked = Instant::now();
        let room = statvfs(&path);
        if room == Err(Errno::ENOTCONN) {
            return drop(tell.send(Answer::Dead));
        }
        if room.is_err() || asked.elapsed() > SILENCE_MIN {
            return drop(tell.send(Answer::Away));
        }
        let Ok(root) = File::open(&path) else { return drop(tell.send(Answer::Stored)) };
        let _ = tell.send(Answer::Begun);
        let stored = root.sync_all();
        drop(root);
        drop(tell.send(stored.map_or_else(Answer::NotStored, |()| Answer::Stored)));
    });
    match receive(&told, ANSWER_TIME_MAX, "waiting for the mount to answer") {
        Some(Answer::Begun) => {
            receive(&told, time_max, "storing written data").unwrap_or(Answer::NotStored(ErrorKind::TimedOut.into()))
        }
        answer => answer.unwrap_or(Answer::Begun),
    }
}

/// Waits for an answer, and shows the activity meanwhile.
fn receive(answers: &mpsc::Receiver<Answer>, time_max: Duration, activity: &str) -> Option<Answer> {
    let (start, mut progress) = (Instant::now(), Progress::start());
    loop {
        match answers.recv_timeout(LOOK_INTERVAL) {
            Err(RecvTimeoutError::Timeout) if start.elapsed() < time_max => show(&mut progress, activity, time_max),
            answer => return answer.ok(),
        }
    }
}

fn show(progress: &mut Progress, activity: &str, time_max: Duration) {
    progress.tick(|seconds| format!("{activity}: {seconds:.0} s of at most {} s", time_max.as_secs()));
}

/// The staging directory of a mount, if it has one.
fn staging(point: &Path) -> Option<PathBuf> {
    let mut folder = vec![0; nix::libc::PATH_MAX as usize];
    let length = rustix::fs::getxattr(point, "pando.staging", &mut folder).ok()?;
    Some(PathBuf::from(OsStr::from_bytes(&folder[..length])))
}

fn bytes_below(folder: &Path) -> u64 {
    let bytes = |entry: DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_below(&entry.path()),
        found => found.map_or(0, |found| found.len()),
    };
    fs::read_dir(folder).into_iter().flatten().flatten().map(bytes).sum()
}

/// Stops a mount that still waits for its servers.
fn stop_waiting_mount(point: &Path, time_max: Duration) -> anyhow::Result<ExitCode> {
    let Some(waiting) = reservation::holder(point) else {
        bail!("nothing is mounted at {}; `findmnt -t fuse.pando` lists the mounts", point.display());
    };
    waiting.terminate()?;
    let start = Instant::now();
    while waiting.lives() {
        if start.elapsed() > time_max {
            bail!("process {} waits to mount at {} and does not stop; see its log", waiting.pid, point.display());
        }
        sleep(LOOK_INTERVAL);
    }
    output::report(&format!("stopped process {}, which waited to mount at {}", waiting.pid, point.display()));
    Ok(ExitCode::SUCCESS)
}

/// The processes that will still use the file system after the unmount. Without `force`, fails if
/// the last mount has a copy in use, because the kernel does not report that as busy.
fn users(mount: &Mount, server: Option<&Process>, force: bool) -> anyhow::Result<Vec<Process>> {
    let mut users = mount_copies::users(mount);
    let is_last = server.is_some_and(mount_copies::shares_namespace) && mount_copies::points("self", mount).len() == 1;
    if force {
        users.extend(mounts::users(&mount.point).into_iter().filter(mount_copies::shares_namespace));
    } else if is_last && !users.is_empty() {
        bail!(
            "{} is busy: used in another mount namespace by {}; end them, or add --force",
            mount.point.display(),
            mounts::list(&users)
        );
    }
    Ok(users)
}

/// Where the file system is still mounted, after a bind mount or a container's copy was unmounted.
fn still_mounted(mount: &Mount, server: &Process) -> Option<String> {
    let first = |process: &str| Some(mount_copies::points(process, mount).first()?.display().to_string());
    let place = first("self").or_else(|| Some(first(&server.pid.to_string())? + " in its own mount namespace"));
    // Once the session has ended, a new mount may get the same device number.
    place.filter(|_| server.has_thread(&mount.session_thread()))
}

fn wait_for_end(server: &Process, mount: &Mount, mut users: Vec<Process>, time_max: Duration) -> anyhow::Result<()> {
    let (start, mut progress, mut is_stopping) = (Instant::now(), Progress::start(), false);
    while server.lives() {
        users.retain(Process::lives);
        is_stopping = is_stopping || !server.has_thread(&mount.session_thread());
        if !is_stopping && users.is_empty() && start.elapsed() >= SESSION_END_TIME_MAX.min(time_max / 2) {
            stop_despite_copies(server, mount)?;
            is_stopping = true;
        }
        let activity = match is_stopping || users.is_empty() {
            true => format!("process {} is still shutting down", server.pid),
            false => format!("process {} still serves {}", server.pid, mounts::list(&users)),
        };
        if start.elapsed() > time_max {
            bail!(
                "{} is unmounted, but {activity} after {} s; wait for it to end",
                mount.point.display(),
                time_max.as_secs()
            );
        }
        show(&mut progress, &activity, time_max);
        sleep(LOOK_INTERVAL);
    }
    Ok(())
}

/// Stops a serving process that only idle copies keep alive. It stores all data before it exits.
fn stop_despite_copies(server: &Process, mount: &Mount) -> anyhow::Result<()> {
    let place = match mount_copies::holders(mount).as_slice() {
        [] => "a mount namespace that cannot be seen from here".into(),
        holders => format!("the mount namespace of {}", mounts::list(holders)),
    };
    output::report(&format!(
        "a copy of {} is left in {place}; stopping process {} once all data is stored, which disconnects the copy",
        mount.point.display(),
        server.pid
    ));
    server.terminate()
}
