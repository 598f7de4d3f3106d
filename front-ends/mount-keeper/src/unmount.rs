//! Stores the written data of a mount, unmounts it, and waits for the serving process to end.
//!
//! Invariant: the serving process is stopped only if it has no mount left in its own mount
//! namespace or in this one, and no visible process uses a copy in another namespace.

mod outage;

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::bail;
use nix::errno::Errno;
use nix::sys::statvfs::statvfs;
use pando_client_fuse::MountError;
use pando_client_fuse::mount_point::{self, Unmounted};
use pando_client_fuse::mount_table::{self, Mount};
use pando_process::output::progress::ProgressLine;
use pando_process::output::{self, escape};
use pando_process::process::Process;

use self::outage::{MountRoot, SaveState};
use crate::keeper::control::KeeperConnection;
use crate::limits::SESSION_END_TIME_MAX;
use crate::staging::StagingState;
use crate::{abandoned, copies, keeper, processes, reservation};

/// Interval between checks while waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// If `statvfs` takes longer than this, the mount cannot reach its servers.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(4);
/// If `statvfs` takes longer than this, the mount hangs: it has a time limit of its own.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(40);

/// Unmounts `mountpoint`. With `force`, detaches it even if it is busy or has unstored data.
pub fn unmount(mountpoint: &Path, force: bool, time_max: Duration) -> anyhow::Result<()> {
    abort_if_abandoned(mountpoint, force)?;
    // Resolving the path would block on a hanging mount, so `force` skips it.
    let point = if force { std::path::absolute(mountpoint)? } else { mount_point::absolute(mountpoint)? };
    let mount = match mount_table::at(&point)? {
        Some(mount) if mount.is_pando() => mount,
        Some(mount) => bail!("{} is a mount of {}, not of Pando; use `umount {0}`", escape::shell(&point), mount.kind),
        None => return stop_waiting_mount(&point, time_max),
    };
    let answer = if force { StoreOutcome::Dead } else { store_all(&point, time_max) };
    let server = processes::server(&mount);
    let keeper = keeper::control::process(&mount);
    let staging = match answer {
        StoreOutcome::Stored => StagingState::read(&point),
        StoreOutcome::Dead | StoreOutcome::CutOff(_) => None,
        StoreOutcome::NotStored(error) => bail!(
            "{} stays mounted, because closed files cannot be stored ({error}; see its log); \
             fix the cause, or discard them with --force",
            point.display()
        ),
        StoreOutcome::Waiting(cause) => bail!(
            "{} stays mounted, because it has unsaved data and {cause}; wait, or discard it with --force",
            point.display()
        ),
        StoreOutcome::Pending => bail!("{} does not answer; unmount it with --force", point.display()),
    };
    let detach = matches!(answer, StoreOutcome::Dead);
    let users = users(&mount, server.as_ref(), force)?;
    let root = if force && server.is_some() { MountRoot::open(&point) } else { None };
    let end = KeeperConnection::open(&mount).and_then(KeeperConnection::watch_end);
    let mut obstacle = None;
    if mount_point::unmount(&point, detach)? == Unmounted::Busy {
        bail!("{} is busy: {}", point.display(), processes::describe_users(&point));
    }
    if let Some(server) = &server {
        if let Some(location) = still_mounted(&mount, server) {
            output::report(&format!(
                "{} is unmounted; process {} goes on serving {location}",
                point.display(),
                server.pid
            ));
            return Ok(());
        }
        if let Some(root) = root {
            obstacle = stop_if_waiting(root, server, time_max)?;
        }
        let was_stopped = wait_for_end(server, &mount, users, time_max)?;
        // Only a worker that is told to stop gives up waiting for an outage.
        if was_stopped && end.and_then(|end| end.has_succeeded()) == Some(false) {
            obstacle.get_or_insert_with(|| "could not store it".into());
        }
    }
    if let Some(keeper) =
        keeper.filter(|keeper| server.is_some() || copies::points(&keeper.pid.to_string(), &mount).is_empty())
    {
        end_keeper(&keeper, time_max)?;
    }
    if let Some(cause) = obstacle {
        bail!("{} is unmounted, but it had unsaved data and {cause}; check its log for lost files", point.display());
    }
    if let StoreOutcome::CutOff(cause) = answer {
        output::report(&format!("{cause}; check the mount's log for data that was not stored"));
    }
    match staging.and_then(|staging| staging.fault_after_unmount()) {
        Some(fault) => bail!("{} is unmounted, but {fault}", point.display()),
        None => Ok(()),
    }
}

fn abort_if_abandoned(mountpoint: &Path, force: bool) -> Result<(), MountError> {
    match abandoned::abort(mountpoint) {
        Err(MountError::Hanging { .. }) if force => {
            output::report("the mount's processes were killed, and some of its calls may go on waiting");
            Ok(())
        }
        aborted => aborted,
    }
}

/// Like [`store`], but also sees the data that is saved in the background, as of a killed program.
fn store_all(point: &Path, time_max: Duration) -> StoreOutcome {
    let answer = store(point, time_max);
    if !matches!(answer, StoreOutcome::Stored | StoreOutcome::CutOff(_)) {
        return answer;
    }
    if processes::users(point).is_empty() {
        SaveState::watch(point, time_max);
    }
    outage::lasting_obstacle(point).map_or(answer, StoreOutcome::Waiting)
}

/// Stops a detached mount as soon as its calls wait. Returns the wait if data is unsaved.
fn stop_if_waiting(root: MountRoot, server: &Process, time_max: Duration) -> anyhow::Result<Option<String>> {
    let state = SaveState::watch(&root.path(), time_max);
    if state.wait.is_some() {
        server.terminate()?;
    }
    Ok(state.obstacle())
}

/// A keeper ends with its worker. One that is starting another worker has to be stopped.
fn end_keeper(keeper: &Process, time_max: Duration) -> anyhow::Result<()> {
    let start = Instant::now();
    while keeper.is_running() {
        if start.elapsed() > time_max {
            bail!("the mount point is free, but process {} does not end; see its log", keeper.pid);
        }
        if start.elapsed() > SESSION_END_TIME_MAX {
            keeper.terminate()?;
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// The result of asking a mount to store all data.
enum StoreOutcome {
    /// There is no result yet.
    Pending,
    /// All data is stored, or this user may not open the mount.
    Stored,
    /// Storing failed or timed out.
    NotStored(io::Error),
    /// The mount cannot use its metadata servers, for this reason.
    CutOff(&'static str),
    /// An outage keeps the mount from saving its data.
    Waiting(String),
    /// The serving process is gone.
    Dead,
}

/// Asks a mount to store its closed files.
fn store(point: &Path, time_max: Duration) -> StoreOutcome {
    let ((sender, receiver), path) = (mpsc::sync_channel(2), point.to_owned());
    // A blocked system call cannot be cancelled, so begin with `statvfs`, which has a time limit.
    std::thread::spawn(move || {
        let start = Instant::now();
        let space = statvfs(&path);
        if matches!(space, Err(Errno::ENOTCONN | Errno::ECONNABORTED)) {
            return drop(sender.send(StoreOutcome::Dead));
        }
        if space.is_err() || start.elapsed() > UNREACHABLE_AFTER {
            let cause = match space {
                Err(Errno::EKEYREVOKED) => "the mount's certificate is revoked",
                Err(Errno::ESHUTDOWN) => "the mount's session was evicted",
                _ => "the metadata servers do not answer",
            };
            return drop(sender.send(StoreOutcome::CutOff(cause)));
        }
        let Ok(root) = File::open(&path) else { return drop(sender.send(StoreOutcome::Stored)) };
        let _ = sender.send(StoreOutcome::Pending);
        let stored = root.sync_all();
        drop(root);
        drop(sender.send(stored.map_or_else(StoreOutcome::NotStored, |()| StoreOutcome::Stored)));
    });
    match receive(&receiver, point, ANSWER_TIME_MAX, "waiting for the mount to answer") {
        Some(StoreOutcome::Pending) => receive(&receiver, point, time_max, "storing written data")
            .unwrap_or(StoreOutcome::NotStored(ErrorKind::TimedOut.into())),
        answer => answer.unwrap_or(StoreOutcome::Pending),
    }
}

/// Waits for an answer or an outage, and shows the activity meanwhile.
fn receive(
    answers: &mpsc::Receiver<StoreOutcome>,
    point: &Path,
    time_max: Duration,
    activity: &str,
) -> Option<StoreOutcome> {
    let (start, mut progress) = (Instant::now(), ProgressLine::start());
    loop {
        match answers.recv_timeout(outage::POLL_INTERVAL) {
            Err(RecvTimeoutError::Timeout) if start.elapsed() < time_max => show(&mut progress, activity, time_max),
            answer => return answer.ok(),
        }
        if let Some(cause) = outage::lasting_obstacle(point) {
            return Some(StoreOutcome::Waiting(cause));
        }
    }
}

fn show(progress: &mut ProgressLine, activity: &str, time_max: Duration) {
    progress.tick(|seconds| format!("{activity}: {seconds:.0} s of at most {} s", time_max.as_secs()));
}

/// Stops a mount that still waits for its servers.
fn stop_waiting_mount(point: &Path, time_max: Duration) -> anyhow::Result<()> {
    let Some(waiting) = reservation::holder(point) else {
        bail!("nothing is mounted at {}; `findmnt -t fuse.pando` lists the mounts", point.display());
    };
    waiting.terminate()?;
    let start = Instant::now();
    while waiting.is_running() {
        if start.elapsed() > time_max {
            bail!("process {} waits to mount at {} and does not stop; see its log", waiting.pid, point.display());
        }
        sleep(POLL_INTERVAL);
    }
    output::report(&format!("stopped process {}, which waited to mount at {}", waiting.pid, point.display()));
    Ok(())
}

/// The processes that will still use the file system after the unmount. Without `force`, fails if
/// the last mount has a copy in use, because the kernel does not report that as busy.
fn users(mount: &Mount, server: Option<&Process>, force: bool) -> anyhow::Result<Vec<Process>> {
    let mut users = copies::users(mount);
    let is_last = server.is_some_and(copies::shares_namespace) && copies::points("self", mount).len() == 1;
    if force {
        users.extend(processes::users(&mount.point).into_iter().filter(copies::shares_namespace));
    } else if is_last && !users.is_empty() {
        bail!(
            "{} is busy: used in another mount namespace by {}; end them, or add --force",
            mount.point.display(),
            processes::list(&users)
        );
    }
    Ok(users)
}

/// Where the file system is still mounted, after a bind mount or a container's copy was unmounted.
fn still_mounted(mount: &Mount, server: &Process) -> Option<String> {
    let first = |process: &str| Some(copies::points(process, mount).first()?.display().to_string());
    let location = first("self").or_else(|| Some(first(&server.pid.to_string())? + " in its own mount namespace"));
    // Once the session has ended, a new mount may get the same device number.
    location.filter(|_| server.has_thread(&mount.session_thread()))
}

/// Returns whether the process had to be stopped.
fn wait_for_end(server: &Process, mount: &Mount, mut users: Vec<Process>, time_max: Duration) -> anyhow::Result<bool> {
    let mut was_stopped = false;
    let (start, mut progress, mut is_stopping) = (Instant::now(), ProgressLine::start(), false);
    while server.is_running() {
        users.retain(|user| user.is_running() && !user.is_killed());
        is_stopping = is_stopping || !server.has_thread(&mount.session_thread());
        if !is_stopping && users.is_empty() && start.elapsed() >= SESSION_END_TIME_MAX.min(time_max / 2) {
            stop_despite_copies(server, mount)?;
            is_stopping = true;
            was_stopped = true;
        }
        let activity = match is_stopping || users.is_empty() {
            true => format!("process {} is still shutting down", server.pid),
            false => format!("process {} still serves {}", server.pid, processes::list(&users)),
        };
        if start.elapsed() > time_max {
            bail!(
                "{} is unmounted, but {activity} after {} s; wait for it to end",
                mount.point.display(),
                time_max.as_secs()
            );
        }
        show(&mut progress, &activity, time_max);
        sleep(POLL_INTERVAL);
    }
    Ok(was_stopped)
}

/// Stops a serving process that only idle copies keep alive. It tries to store all data first.
fn stop_despite_copies(server: &Process, mount: &Mount) -> anyhow::Result<()> {
    let location = match copies::holders(mount).as_slice() {
        [] => "a process that is exiting, or a mount namespace that cannot be seen from here".into(),
        holders => format!("the mount namespace of {}", processes::list(holders)),
    };
    output::report(&format!(
        "{} is still held by {location}; stopping process {}, which first tries to store all data, and logs \
         any that it cannot store",
        mount.point.display(),
        server.pid
    ));
    server.terminate()
}
