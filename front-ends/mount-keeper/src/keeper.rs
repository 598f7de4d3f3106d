//! The keeper: the small process that holds a mount's FUSE device and state, and starts workers.
//!
//! It is the process that users start. No request passes through it, and it opens no connection.
//! See docs/internals/take-over.md. Not here: the worker's side (`worker.rs`).
//!
//! Invariants:
//! - A worker gets the device only after the one before it has ended.
//! - The keeper never looks into its mount.

pub mod control;
pub mod launch;
mod replacing;
pub mod supervised;

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use nix::sys::signal::Signal;
use pando_client::time_scale::scaled;
use pando_client_fuse::{mount_point, mount_table};
use pando_process::log::{self, PROCESS};
use pando_process::systemd;
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use self::control::{ControlSocket, KeeperSummary, ReplaceRequest};
use self::launch::{WorkerLaunch, WorkerProcess};
use self::replacing::Replacement;
use crate::daemon;
use crate::keeper_link::channel::MessageChannel;
use crate::keeper_link::{KeeperOrder, MountDescription, WorkerReport};
use crate::limits::{WORKER_OUTAGE_MAX, WORKER_RETRY_PAUSE, WORKER_STABLE_TIME, WORKER_STOP_TIME_MAX};

const LOG_TARGET: &str = "pando::mounting::keeper";

/// How often the deadlines are checked while no worker serves, or one is being replaced.
const TICK: Duration = Duration::from_millis(50);
/// Senders wait if more events are queued.
const EVENTS_MAX: usize = 64;

enum KeeperEvent {
    Reported {
        pid: u32,
        report: WorkerReport,
        files: Vec<File>,
    },
    /// The worker has closed its descriptors, and does nothing any more.
    Ended {
        pid: u32,
    },
    /// This comes later if one of its threads waits for an unanswered request.
    Reaped {
        pid: u32,
        status: ExitStatus,
    },
    Replace(ReplaceRequest),
    WatchEnd(MessageChannel),
}

#[derive(PartialEq, Eq)]
enum WorkerPhase {
    Starting,
    FailedToStart(String),
    Serving { since: Instant },
    HandedOver,
    Ending,
}

/// What to do with the exit status of a worker.
enum AfterExit {
    Nothing,
    LogCrash,
    EndKeeper,
}

pub struct KeptMount {
    pub description: MountDescription,
    pub device: File,
    pub state: File,
}

impl KeptMount {
    pub fn try_clone(&self) -> std::io::Result<KeptMount> {
        let description = self.description.clone();
        Ok(KeptMount { description, device: self.device.try_clone()?, state: self.state.try_clone()? })
    }
}

struct MountKeeper {
    events: mpsc::Sender<KeeperEvent>,
    /// The program and options that have served last.
    launch: WorkerLaunch,
    worker: Option<WorkerProcess>,
    phase: WorkerPhase,
    mount: Option<KeptMount>,
    control: Option<ControlSocket>,
    replacement: Option<Replacement>,
    /// The latest `pando umount`, which waits for the result.
    end_watcher: Option<MessageChannel>,
    unreaped: HashMap<u32, AfterExit>,
    summary: Arc<Mutex<KeeperSummary>>,
    log: Option<PathBuf>,
    /// Each worker holds it too, so that another keeper cannot start one before this one has ended.
    lock: Option<File>,
    /// The mount is given up after this time without a stable worker.
    outage_max: Option<Duration>,
    /// When the last stable worker ended.
    outage_began: Option<Instant>,
    /// When the last successor got the device.
    worker_began: Instant,
    /// That successor has reported an outage.
    is_worker_waiting: bool,
    restart_at: Option<Instant>,
    stop: Option<(Signal, Instant)>,
    /// Since when it is certain that no worker will follow.
    closed_at: Option<Instant>,
    result: Option<anyhow::Result<ExitCode>>,
}

/// Runs this command line as a worker, and keeps its mount until that ends.
pub fn run(is_daemon: bool) -> anyhow::Result<ExitCode> {
    if is_daemon {
        daemon::leave_terminal()?;
    }
    pando_client_fuse::protect_process();
    log::file::note_inherited();
    // Workers die with the thread that has started them, so that must be the main thread.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("cannot start the mount's keeper")?.block_on(keep())
}

async fn keep() -> anyhow::Result<ExitCode> {
    let listen = |kind| signal(kind).context("cannot listen for signals");
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let mut hangup = listen(SignalKind::hangup())?;
    let (sender, mut events) = mpsc::channel(EVENTS_MAX);
    let mut keeper = MountKeeper::start(sender)?;
    loop {
        tokio::select! {
            biased;
            _ = interrupt.recv() => keeper.stop(Signal::SIGINT),
            _ = terminate.recv() => keeper.stop(Signal::SIGTERM),
            _ = hangup.recv() => keeper.reopen_logs(),
            Some(event) = events.recv() => keeper.handle(event),
            () = tokio::time::sleep(TICK), if keeper.has_deadline() => keeper.release_callers(),
        }
        keeper.check_deadlines();
        if keeper.has_ended() {
            keeper.release_callers();
            return keeper.take_result();
        }
    }
}

impl MountKeeper {
    fn start(events: mpsc::Sender<KeeperEvent>) -> anyhow::Result<MountKeeper> {
        let launch = WorkerLaunch::of_this_process()?;
        let worker = launch.start(None, &events).context("cannot start the mount's worker")?;
        worker.order(&KeeperOrder::Mount, &[]);
        let unreaped = HashMap::from([(worker.pid, AfterExit::Nothing)]);
        Ok(MountKeeper { unreaped, worker: Some(worker), ..MountKeeper::new(launch, events) })
    }

    fn new(launch: WorkerLaunch, events: mpsc::Sender<KeeperEvent>) -> MountKeeper {
        MountKeeper {
            events,
            launch,
            unreaped: HashMap::new(),
            worker: None,
            phase: WorkerPhase::Starting,
            mount: None,
            control: None,
            replacement: None,
            end_watcher: None,
            summary: Arc::default(),
            log: None,
            lock: None,
            outage_max: Some(scaled(WORKER_OUTAGE_MAX)),
            outage_began: None,
            worker_began: Instant::now(),
            is_worker_waiting: false,
            restart_at: None,
            stop: None,
            closed_at: None,
            result: None,
        }
    }

    fn has_ended(&self) -> bool {
        self.closed_at.is_some_and(|at| self.unreaped.is_empty() || at.elapsed() > WORKER_STOP_TIME_MAX)
    }

    fn take_result(&mut self) -> anyhow::Result<ExitCode> {
        self.result.take().unwrap_or_else(|| Err(anyhow!("the mount's worker does not end")))
    }

    /// Whether calls wait for a successor.
    fn is_in_outage(&self) -> bool {
        let has_worker =
            matches!(self.phase, WorkerPhase::Serving { .. } | WorkerPhase::HandedOver | WorkerPhase::Ending);
        self.mount.is_some() && self.closed_at.is_none() && !has_worker
    }

    fn has_deadline(&self) -> bool {
        self.is_in_outage() || self.replacement.is_some() || self.closed_at.is_some()
    }

    fn handle(&mut self, event: KeeperEvent) {
        let current = self.worker.as_ref().map(|worker| worker.pid);
        match event {
            KeeperEvent::Reported { pid, report, files } if Some(pid) == current => self.worker_reported(report, files),
            KeeperEvent::Reported { pid, report, .. } => self.candidate_reported(pid, report),
            KeeperEvent::Ended { pid } if Some(pid) == current => self.worker_ended(pid),
            KeeperEvent::Ended { .. } => {}
            KeeperEvent::Reaped { pid, status } => self.reaped(pid, status),
            KeeperEvent::Replace(request) => self.begin_replacement(request),
            KeeperEvent::WatchEnd(watcher) => self.end_watcher = Some(watcher),
        }
    }

    fn worker_reported(&mut self, report: WorkerReport, files: Vec<File>) {
        match report {
            WorkerReport::Mounted(description) => {
                self.keep_mount(description, files);
                self.worker.iter().for_each(|worker| worker.order(&KeeperOrder::Announce, &[]));
            }
            WorkerReport::TookOver => {
                self.phase = WorkerPhase::Serving { since: Instant::now() };
                self.finish_replacement();
                if let Some((signal, _)) = self.stop {
                    self.forward(signal);
                }
            }
            // A supervised worker reports any error in this way, also after it has served.
            WorkerReport::FailedToStart(_) if self.phase == WorkerPhase::Ending => {}
            WorkerReport::FailedToStart(reason) => self.phase = WorkerPhase::FailedToStart(reason),
            WorkerReport::HandedOver => self.phase = WorkerPhase::HandedOver,
            WorkerReport::RefusedHandOver(reason) => self.fail_replacement(&reason),
            WorkerReport::Ending => {
                self.phase = WorkerPhase::Ending;
                self.control = None;
            }
            WorkerReport::Detached(log) => {
                if let Err(error) = daemon::detach(self.log.insert(log.into())) {
                    tracing::error!(target: LOG_TARGET, "{error:#}");
                }
            }
            WorkerReport::ServiceState(state) => systemd::notify(&state),
            WorkerReport::Waiting => self.is_worker_waiting = true,
            WorkerReport::Rights(rights) => {
                if let Some(details) = self.mount.as_mut().and_then(|mount| mount.description.details.as_object_mut()) {
                    details.insert("rights".into(), rights);
                }
            }
            WorkerReport::Checked => {}
        }
    }

    fn keep_mount(&mut self, description: MountDescription, files: Vec<File>) {
        log::serving();
        let Ok([device, state]) = <[File; 2]>::try_from(files) else {
            return tracing::error!(
                target: LOG_TARGET,
                "the keeper has not received the mount's device, so a crash ends the mount"
            );
        };
        match control::listen(&description, self.summary.clone(), self.events.clone()) {
            Ok(control) => self.control = Some(control),
            Err(error) => {
                tracing::warn!(target: LOG_TARGET, %error, "the keeper has no socket, so this mount cannot be replaced")
            }
        }
        self.mount = Some(KeptMount { description, device, state });
        self.phase = WorkerPhase::Serving { since: Instant::now() };
    }

    fn worker_ended(&mut self, pid: u32) {
        self.worker = None;
        let phase = std::mem::replace(&mut self.phase, WorkerPhase::Starting);
        if phase == WorkerPhase::Ending || self.mount.is_none() {
            self.unreaped.insert(pid, AfterExit::EndKeeper);
            return self.close();
        }
        self.follow_log();
        let now = Instant::now();
        let was_stable = matches!(phase, WorkerPhase::Serving { since } if now - since >= WORKER_STABLE_TIME);
        // A worker of release 0.3.0 does not report that it waits.
        let has_lived_long = now - self.worker_began > scaled(WORKER_OUTAGE_MAX) / 3;
        // It has waited for the servers, so this is no crash loop.
        let has_waited = phase == WorkerPhase::Starting && (self.is_worker_waiting || has_lived_long);
        if was_stable || has_waited || phase == WorkerPhase::HandedOver || self.outage_began.is_none() {
            self.outage_began = Some(now);
        }
        self.restart_at = Some(now);
        match phase {
            WorkerPhase::HandedOver => self.promote_candidate(),
            WorkerPhase::FailedToStart(reason) => {
                tracing::error!(target: PROCESS, "a new worker cannot take the mount over: {reason}");
                self.restart_at = Some(now + WORKER_RETRY_PAUSE);
                self.fail_replacement(&reason);
            }
            _ => {
                if phase == WorkerPhase::Starting {
                    self.restart_at = Some(now + WORKER_RETRY_PAUSE);
                }
                self.summary.lock().crashes += 1;
                self.unreaped.insert(pid, AfterExit::LogCrash);
                self.fail_replacement("a worker has crashed meanwhile");
            }
        }
    }

    fn reaped(&mut self, pid: u32, status: ExitStatus) {
        let reason = describe(status);
        match self.unreaped.remove(&pid) {
            Some(AfterExit::LogCrash) => {
                log::always(|| tracing::error!(target: PROCESS, pid, "the mount's worker has crashed: it {reason}"));
                self.summary.lock().last_crash = Some(reason);
            }
            Some(AfterExit::EndKeeper) => {
                if let Some(watcher) = self.end_watcher.take() {
                    watcher.send(&status.success(), &[]).ok();
                }
                let code = status.code().map(|code| ExitCode::from(code as u8));
                self.result = Some(code.ok_or_else(|| anyhow!("the mount's worker {reason}")));
            }
            _ => self.candidate_reported(pid, WorkerReport::FailedToStart(format!("the new program {reason}"))),
        }
    }

    fn check_deadlines(&mut self) {
        self.check_replacement_deadline();
        if !self.is_in_outage() {
            return;
        }
        if !pando_client_fuse::is_connected(&self.kept().device) {
            self.give_up(anyhow!("the mount was unmounted while it had no worker; see its log"));
        } else if self.stop.is_some_and(|(_, at)| at.elapsed() > WORKER_STOP_TIME_MAX) {
            self.detach_mount();
            self.give_up(anyhow!("the mount was stopped while it had no worker; see its log"));
        } else if let Some(outage_max) = self.outage_max
            // A successor that runs waits for its cluster, and has its own time-out.
            && self.worker.is_none()
            && self.outage_began.is_some_and(|at| at.elapsed() > outage_max)
        {
            // The dead mount stays, so that no job writes into the directory below it.
            let seconds = outage_max.as_secs();
            self.give_up(anyhow!("the mount has had no stable worker for {seconds} s; see its log, and mount again"));
        } else if self.restart_at.take_if(|at| *at <= Instant::now()).is_some() {
            match self.start_successor(&self.launch, false) {
                Ok(worker) => self.put_in_charge(worker),
                Err(error) => {
                    tracing::error!(target: PROCESS, %error, "cannot start a new worker");
                    self.restart_at = Some(Instant::now() + WORKER_RETRY_PAUSE);
                }
            }
        }
    }

    fn kept(&self) -> &KeptMount {
        self.mount.as_ref().expect("only a mount has successors")
    }

    fn start_successor(&self, launch: &WorkerLaunch, must_check: bool) -> std::io::Result<WorkerProcess> {
        let mount = self.kept().description.clone();
        let worker = launch.start(Some(Path::new(&mount.point)), &self.events)?;
        let order = KeeperOrder::Prepare { mount, log: self.log.clone().map(Into::into), must_check };
        worker.order(&order, &Vec::from_iter(&self.lock));
        Ok(worker)
    }

    fn put_in_charge(&mut self, worker: WorkerProcess) {
        assert!(self.worker.is_none(), "one worker at a time has the device");
        let KeeperSummary { crashes, replacements, .. } = *self.summary.lock();
        let replacements = replacements + u64::from(self.replacement.is_some());
        worker.order(&KeeperOrder::TakeOver { crashes, replacements }, &[&self.kept().device, &self.kept().state]);
        self.unreaped.insert(worker.pid, AfterExit::Nothing);
        self.worker = Some(worker);
        self.worker_began = Instant::now();
        self.is_worker_waiting = false;
        self.restart_at = None;
    }

    fn stop(&mut self, signal: Signal) {
        self.stop.get_or_insert((signal, Instant::now()));
        self.forward(signal);
    }

    /// A successor has no signal handlers at first. It gets a stop when it serves.
    fn forward(&self, signal: Signal) {
        if let Some(worker) = &self.worker
            && !self.is_in_outage()
        {
            worker.signal(signal);
        }
    }

    fn reopen_logs(&self) {
        if let Some(path) = self.log.as_deref().or(log::file::path()) {
            // The worker does the same, and logs a failure.
            log::file::reopen(path).ok();
        }
        self.forward(Signal::SIGHUP);
    }

    /// The worker may have rotated the log.
    fn follow_log(&self) {
        if let Some(path) = &self.log {
            log::file::reopen(path).ok();
        }
    }

    fn detach_mount(&self) {
        let MountDescription { point, device_number, .. } = &self.kept().description;
        let point = Path::new(point);
        if matches!(mount_table::at(point), Ok(Some(mount)) if mount.device == *device_number)
            && let Err(error) = mount_point::unmount(point, true)
        {
            tracing::error!(target: LOG_TARGET, "{error}");
        }
    }

    fn give_up(&mut self, error: anyhow::Error) {
        if let Some(worker) = self.worker.take() {
            worker.signal(Signal::SIGKILL);
        }
        self.result = Some(Err(error));
        self.close();
    }

    fn close(&mut self) {
        self.closed_at = Some(Instant::now());
        self.control = None;
        self.fail_replacement("the mount has ended");
    }

    fn release_callers(&self) {
        if let (Some(mount), Some(_)) = (&self.mount, self.closed_at) {
            pando_client_fuse::refuse_requests(&mount.device);
        }
    }
}

/// The end of a sentence about a process.
fn describe(status: ExitStatus) -> String {
    match status.signal().map(Signal::try_from) {
        Some(Ok(Signal::SIGKILL)) => "was killed by SIGKILL, by a user or for lack of memory".into(),
        Some(Ok(signal)) => format!("was killed by {signal}"),
        _ => format!("ended with {status}"),
    }
}
