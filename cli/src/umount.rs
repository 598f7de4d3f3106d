//! `pando umount DIR`: stores what was written, unmounts, and sees the serving process end.
//!
//! Invariant: that process is stopped only when it has no mount left in its own mount namespace or
//! in this one, and no visible process uses a copy in another.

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
use pando_client_fuse::mounts::Mount;

use crate::limits::SESSION_END_TIME_MAX;
use crate::mounts::{self, Unmounted};
use crate::process::Process;
use crate::progress::Progress;
use crate::{escape, mount_copies, output, reservation, size};

/// Between two looks whether the process has ended.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);
/// A mount that tells of its room only after this has not heard of its servers meanwhile.
const SILENCE_MIN: Duration = Duration::from_secs(4);
/// One that has not told by then hangs: it gives up asking its servers after 30 s.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(40);

/// Unmount, and wait until everything written is stored
#[derive(Debug, clap::Args)]
pub struct Umount {
    /// Where it is mounted
    #[arg(value_name = "DIR")]
    mountpoint: PathBuf,
    /// Take the mount point away even while processes use it, which keep what they have open until they close it, or while closed files
    /// cannot be stored, which may be lost
    #[arg(long)]
    force: bool,
    /// Seconds to wait for the process that served it
    #[arg(long, value_name = "SECONDS", default_value_t = 300, env = "PANDO_UMOUNT_TIMEOUT")]
    timeout: u64,
}

/// Runs the verb.
pub fn run(args: &Umount) -> anyhow::Result<ExitCode> {
    // A mount that hangs answers no question about itself, so with `force` none is asked.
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
            "{} stays mounted, since files that were closed in it cannot be stored ({error}; its log says more); mend that, or give them up with --force",
            point.display()
        ),
        Answer::Begun => bail!("{} does not answer; take it away with --force", point.display()),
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
        output::report("its metadata servers do not answer; its log says whether something could not be stored");
    }
    match staging.map(|folder| (bytes_below(&folder), folder)) {
        Some((left @ 1.., folder)) => bail!(
            "{} is unmounted, but {} are in {} alone, since the object store does not take them; mount again with this staging folder to store them",
            point.display(),
            size::show(left),
            folder.display()
        ),
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// What a mount says when it is asked to store everything.
enum Answer {
    /// It has begun, or not even that.
    Begun,
    /// It has, or this user may not ask.
    Stored,
    /// It cannot, or not in time.
    NotStored(io::Error),
    /// It does not reach its metadata servers.
    Away,
    /// Its process is gone.
    Dead,
}

/// Has a mount store what was closed in it.
fn store(point: &Path, time_max: Duration) -> Answer {
    let ((tell, told), path) = (mpsc::sync_channel(2), point.to_owned());
    // A question that is not answered cannot be taken back: first the one that is always answered soon.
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
        Some(Answer::Begun) => receive(&told, time_max, "storing what was written")
            .unwrap_or(Answer::NotStored(ErrorKind::TimedOut.into())),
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

/// Where a mount keeps bytes that are not in the object store yet.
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
        bail!("nothing is mounted at {}; `findmnt -t fuse.pando` lists what is", point.display());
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

/// The processes that will still use the file system after the unmount. The kernel does not count
/// users of a copy as making the mount busy, so they are refused here.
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

/// Where the file system is still wanted, after a bind mount or a container's copy was unmounted.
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

/// Stops a process whose session only idle copies keep alive. It stores everything before it ends.
fn stop_despite_copies(server: &Process, mount: &Mount) -> anyhow::Result<()> {
    let place = match mount_copies::holders(mount).as_slice() {
        [] => "a mount namespace that cannot be seen from here".into(),
        holders => format!("the mount namespace of {}", mounts::list(holders)),
    };
    output::report(&format!(
        "a copy of {} is left in {place}; stopping process {} once all is stored, which disconnects the copy",
        mount.point.display(),
        server.pid
    ));
    server.terminate()
}
