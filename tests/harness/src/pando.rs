//! One `pando up` process for a test, with data, mount point and logs in a temporary folder.
//!
//! With `PANDO_E2E_DIR=DIR` no process is started. Tests that only need a file system then use a
//! folder in DIR, which shows whether an ordinary file system passes them.
//!
//! Invariant: no mount and no process outlives the test. Drop kills the process by its id and
//! detaches the mount. A process that runs longer than [`HANG_TIMEOUT`] is killed, because a system
//! call on a hung mount has no timeout. If the test process is killed, the kernel kills the child
//! (see `spawn`), and the next run detaches the dead mount.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::{Arc, Mutex, Once, Weak, mpsc};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

pub use crate::needs::plain_dir;
use crate::{needs, spawn, sys};

/// How long a start, a stop or one verb may take before the test fails.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// How long a process may run before it counts as hung and is killed.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(240);

/// Divides the long time-outs in the processes that get [`short_times`].
pub const TIME_SCALE: u32 = 4;

/// The variables of a test that waits for a long time-out. All its processes need them.
pub fn short_times() -> Vec<(String, String)> {
    vec![("PANDO_TIME_SCALE".into(), TIME_SCALE.to_string()), outage_timeout()]
}

/// The variable for a mount whose calls shall fail in an outage.
pub fn outage_timeout() -> (String, String) {
    ("PANDO_OUTAGE_TIMEOUT".into(), "7s".into())
}

/// The `pando` program: `PANDO_BIN`, or the one in the target folder of this test.
pub fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("PANDO_BIN") {
        return path.into();
    }
    let program = std::env::current_exe().expect("a process knows its program");
    // Cargo puts a test in PROFILE/build/PACKAGE/HASH/out.
    let builds = program.ancestors().find(|folder| folder.ends_with("build")).unwrap_or(&program);
    let path = builds.with_file_name("pando");
    assert!(path.exists(), "no {}: build it first, with the profile of this test", path.display());
    path
}

const PREFIX: &str = "pando-e2e-";
const MEMORY_FOLDER: &str = "/dev/shm";
/// Enough for the segments of several tests that run at the same time.
const MEMORY_FREE_BYTES_MIN: u64 = 4 << 30;

/// Creates a temporary folder that other users may enter.
pub fn scratch() -> tempfile::TempDir {
    scratch_in(&disk_folder())
}

/// Like [`scratch`], but on a tmpfs if the machine has a large one.
///
/// It is for tests that make thousands of commits and would mostly wait for fsync. Tests of
/// crashes, failover, local caches and memory limits stay on the disk, whose behaviour they need.
pub fn scratch_in_memory() -> tempfile::TempDir {
    let memory = Path::new(MEMORY_FOLDER);
    let has_space = sys::statvfs(memory).is_ok_and(|disk| disk.f_bavail * disk.f_frsize >= MEMORY_FREE_BYTES_MIN);
    if has_space && plain_dir().is_none() { scratch_in(memory) } else { scratch() }
}

fn disk_folder() -> PathBuf {
    plain_dir().unwrap_or_else(std::env::temp_dir)
}

fn scratch_in(base: &Path) -> tempfile::TempDir {
    static SWEPT: Once = Once::new();
    SWEPT.call_once(|| {
        sweep(&disk_folder());
        sweep(Path::new(MEMORY_FOLDER));
    });
    let prefix = format!("{PREFIX}{}-", std::process::id());
    let folder = tempfile::Builder::new().prefix(&prefix).tempdir_in(base).expect("a temporary folder");
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).expect("the scratch folder is usable");
    folder
}

/// Removes the scratch folders and mounts of test processes that were killed.
fn sweep(base: &Path) {
    for entry in fs::read_dir(base).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let owner = name.to_str().and_then(|name| name.strip_prefix(PREFIX)).and_then(|rest| rest.split('-').next());
        let Some(owner) = owner.and_then(|pid| pid.parse::<u32>().ok()) else { continue };
        if Path::new("/proc").join(owner.to_string()).exists() {
            continue;
        }
        for mount in sys::mounts_below(&entry.path()) {
            let _ = sys::detach(&mount);
        }
        let _ = fs::remove_dir_all(entry.path());
    }
}

/// Polls `done` until it returns a value. Fails the test after `limit`.
pub fn wait_for<T>(what: &str, limit: Duration, mut done: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = done() {
            return value;
        }
        assert!(start.elapsed() < limit, "{what}: not within {limit:?}");
        sleep(Duration::from_millis(5));
    }
}

/// Waits for a child to exit. After `limit`, kills it and fails the test.
pub fn wait_exit(child: &mut Child, what: &str, limit: Duration) -> ExitStatus {
    let start = Instant::now();
    loop {
        if let Some(status) = child.try_wait().expect("the child process exists") {
            return status;
        }
        if start.elapsed() > limit {
            let _ = child.kill();
            let _ = child.wait();
            panic!("{what}: not within {limit:?}");
        }
        sleep(Duration::from_millis(3));
    }
}

/// Starts a server or mount and waits for the word `ready` on its stdout. If it exits first, the
/// error contains its output.
pub fn start_ready(mut command: Command, out: &Path, err: &Path) -> Result<Child, String> {
    if command.get_args().any(|word| word == "up" || word == "mount") {
        needs::fuse();
    }
    command.stdin(Stdio::null());
    command
        .stdout(File::create(out).expect("the scratch folder is usable"))
        .stderr(File::create(err).expect("the scratch folder is usable"));
    let mut child = spawn::spawn(command, libc::SIGKILL).expect("the binary starts");
    let start = Instant::now();
    let read_log = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    loop {
        if read_log(out).lines().any(|line| line.contains("ready")) {
            return Ok(child);
        }
        let ended = child.try_wait().expect("the child process exists");
        if ended.is_some() || start.elapsed() > DEADLINE {
            let _ = child.kill();
            let _ = child.wait();
            return Err(format!("{ended:?} after {:?}\n{}{}", start.elapsed(), read_log(out), read_log(err)));
        }
        sleep(Duration::from_millis(2));
    }
}

/// Settings of a [`Pando`] before its first start.
#[derive(Debug, Default, Clone)]
pub struct Options {
    /// Extra arguments of `pando up`.
    pub args: Vec<OsString>,
    /// Extra environment variables.
    pub envs: Vec<(String, String)>,
    /// The data folder; by default it is in the scratch folder.
    pub data: Option<PathBuf>,
    /// Overrides [`HANG_TIMEOUT`].
    pub hang_timeout: Option<Duration>,
    /// The parent of the scratch folder; by default the system's temporary folder.
    pub base: Option<PathBuf>,
    /// Without `base`, whether to use [`scratch_in_memory`].
    pub in_memory: bool,
}

/// Kills a process after a timeout. Drop it before waiting for the process, because the process id
/// may be reused after the wait.
#[derive(Debug)]
struct Watchdog(Option<(mpsc::Sender<()>, thread::JoinHandle<()>)>);

impl Watchdog {
    fn start(pid: u32, hang_timeout: Duration) -> Watchdog {
        let (cancel, cancelled) = mpsc::channel::<()>();
        let watch = thread::spawn(move || {
            if cancelled.recv_timeout(hang_timeout) == Err(mpsc::RecvTimeoutError::Timeout) {
                eprintln!("process {pid} has not been stopped for {hang_timeout:?}: hung, killed");
                let _ = sys::signal(pid, libc::SIGKILL);
            }
        });
        Watchdog(Some((cancel, watch)))
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if let Some((cancel, watch)) = self.0.take() {
            drop(cancel);
            let _ = watch.join();
        }
    }
}

/// A running, stopped or killed `pando up`.
#[derive(Debug)]
pub struct Pando {
    child: Option<Child>,
    watchdog: Option<Watchdog>,
    options: Options,
    data: PathBuf,
    mount: PathBuf,
    starts: u32,
    plain: bool,
    // The last field, so that the folder is removed after the mount is gone.
    scratch: tempfile::TempDir,
}

impl Pando {
    /// Starts `pando up` with an empty data folder.
    pub fn up() -> Pando {
        Pando::up_with(Options::default())
    }

    /// Starts `pando up` with the given options.
    pub fn up_with(options: Options) -> Pando {
        let mut pando = Pando::prepare(options);
        pando.start();
        pando.split();
        pando
    }

    /// Splits shards until there are as many as `PANDO_SHARDS` says.
    fn split(&self) {
        if self.plain {
            return;
        }
        let wanted: u32 = std::env::var("PANDO_SHARDS").map_or(1, |n| n.parse().expect("a number"));
        for at in 1..wanted {
            let shard = ((at - 1) / 2).to_string();
            let output = self.verb(&["shard", "split", &shard]);
            assert!(output.status.success(), "{}", text(&output));
            wait_for("a split shard", DEADLINE, || {
                let list = self.json("shard list");
                let led =
                    list.as_array()?.iter().filter(|shard| !shard["replicas"].as_array().is_some_and(Vec::is_empty));
                (led.count() == at as usize + 1).then_some(())
            });
        }
    }

    /// Creates the folders without starting a process.
    pub fn prepare(options: Options) -> Pando {
        let scratch = match &options.base {
            Some(base) => tempfile::Builder::new().prefix("pando-").tempdir_in(base).expect("a temporary folder"),
            None if options.in_memory => scratch_in_memory(),
            None => scratch(),
        };
        let root = scratch.path().canonicalize().expect("the scratch folder is usable");
        let mount = root.join("mnt");
        fs::create_dir(&mount).expect("the scratch folder is usable");
        let data = options.data.clone().unwrap_or_else(|| root.join("data"));
        let plain = plain_dir().is_some() && options.base.is_none();
        Pando { child: None, watchdog: None, options, data, mount, starts: 0, plain, scratch }
    }

    /// The mount shared by all tests that only need a folder. It stops when its last user ends.
    pub fn shared() -> Arc<Pando> {
        static SHARED: Mutex<Weak<Pando>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        shared.upgrade().unwrap_or_else(|| {
            let fresh =
                Arc::new(Pando::up_with(Options { hang_timeout: Some(4 * HANG_TIMEOUT), ..Options::default() }));
            *shared = Arc::downgrade(&fresh);
            fresh
        })
    }

    /// Whether an ordinary folder replaces the mount (see [`plain_dir`]).
    pub fn is_plain(&self) -> bool {
        self.plain
    }

    /// The mount point.
    pub fn mount(&self) -> &Path {
        &self.mount
    }

    /// A path in the mount.
    pub fn path(&self, name: impl AsRef<OsStr>) -> PathBuf {
        self.mount.join(name.as_ref())
    }

    /// The data folder.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// The scratch folder, which contains the mount point, the data and the logs.
    pub fn folder(&self) -> &Path {
        self.scratch.path()
    }

    /// The process id, if the process runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// The options, to change before a restart.
    pub fn options_mut(&mut self) -> &mut Options {
        &mut self.options
    }

    /// The `pando up` command with all arguments.
    pub fn command(&self) -> Command {
        let mut command = Command::new(binary());
        command.arg("up").arg("--data").arg(&self.data).args(&self.options.args).arg(&self.mount);
        for (name, value) in &self.options.envs {
            command.env(name, value);
        }
        command.stdin(Stdio::null());
        command
    }

    /// Starts the process and waits until it is ready.
    pub fn start(&mut self) {
        if let Err(problem) = self.try_start() {
            panic!("pando up: {problem}");
        }
    }

    /// Starts the process. If it exits before it is ready, the error contains its output.
    pub fn try_start(&mut self) -> Result<(), String> {
        if self.plain {
            return Ok(());
        }
        assert!(self.child.is_none(), "already running");
        self.starts += 1;
        let child = start_ready(self.command(), &self.log_path("out"), &self.log_path("err"))?;
        self.watchdog = Some(Watchdog::start(child.id(), self.options.hang_timeout.unwrap_or(HANG_TIMEOUT)));
        self.child = Some(child);
        Ok(())
    }

    /// Starts the process and kills it after `delay`, whether it is ready or not.
    pub fn start_then_kill(&mut self, delay: Duration) {
        if self.plain {
            return;
        }
        self.starts += 1;
        let mut command = self.command();
        let log = |stream| File::create(self.log_path(stream)).expect("the scratch folder is usable");
        command.stdout(log("out")).stderr(log("err"));
        let mut child = spawn::spawn(command, libc::SIGKILL).expect("the binary starts");
        sleep(delay);
        child.kill().expect("the child process exists");
        child.wait().expect("the child process exists");
    }

    fn log_path(&self, stream: &str) -> PathBuf {
        self.scratch.path().join(format!("{stream}-{}.log", self.starts))
    }

    /// The stdout and stderr of the latest start.
    pub fn log(&self) -> String {
        let read = |stream| String::from_utf8_lossy(&fs::read(self.log_path(stream)).unwrap_or_default()).into_owned();
        read("out") + &read("err")
    }

    /// Kills the process with SIGKILL. The dead mount stays.
    pub fn kill(&mut self) {
        self.watchdog = None;
        if let Some(mut child) = self.child.take() {
            child.kill().expect("the child process exists");
            child.wait().expect("the child process exists");
        }
    }

    /// Stops the process with SIGTERM and asserts a clean exit.
    pub fn stop(&mut self) {
        if let Some(status) = self.terminate() {
            assert!(status.success(), "SIGTERM: {status}\n{}", self.log());
            assert!(!sys::is_mounted(&self.mount), "still mounted after SIGTERM");
        }
    }

    /// Stops the process with SIGTERM and returns its exit status.
    pub fn terminate(&mut self) -> Option<ExitStatus> {
        self.watchdog = None;
        let mut child = self.child.take()?;
        sys::signal(child.id(), libc::SIGTERM).expect("the child process exists");
        Some(wait_exit(&mut child, "stop after SIGTERM", DEADLINE))
    }

    /// Waits for the process to exit, without sending a signal.
    pub fn wait_end(&mut self) -> Option<ExitStatus> {
        self.watchdog = None;
        let mut child = self.child.take()?;
        Some(wait_exit(&mut child, "the end of pando up", DEADLINE))
    }

    /// Stops and starts the process, so that every cache is cold.
    pub fn restart(&mut self) {
        self.stop();
        self.start();
    }

    /// Runs a verb (`fsck`, `gc`, `status`) on this data folder.
    pub fn verb(&self, args: &[&str]) -> Output {
        let mut command = Command::new(binary());
        command.args(args).arg("--data").arg(&self.data);
        for (name, value) in &self.options.envs {
            command.env(name, value);
        }
        run(command, DEADLINE)
    }

    /// Runs a verb with `--json`, asserts success, and returns the parsed output.
    pub fn json(&self, verb: &str) -> serde_json::Value {
        let words: Vec<&str> = verb.split(' ').chain(["--json"]).collect();
        let output = self.verb(&words);
        assert!(output.status.success(), "pando {verb}: {}", text(&output));
        serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("pando {verb} --json: {e}: {}", text(&output)))
    }

    /// Runs `pando fsck` and fails the test if it finds a problem.
    pub fn fsck(&self) {
        if !self.plain {
            let output = self.verb(&["fsck"]);
            assert!(output.status.success(), "pando fsck: {}", text(&output));
        }
    }
}

impl Drop for Pando {
    fn drop(&mut self) {
        let failing = thread::panicking();
        if failing && !self.plain {
            let log = self.log();
            let tail: Vec<&str> = log.lines().rev().take(40).collect();
            eprintln!("--- end of the log of {}", self.mount.display());
            tail.iter().rev().for_each(|line| eprintln!("{line}"));
        }
        self.watchdog = None;
        if let Some(mut child) = self.child.take() {
            let _ = sys::signal(child.id(), libc::SIGTERM);
            let start = Instant::now();
            while child.try_wait().is_ok_and(|ended| ended.is_none()) && start.elapsed() < Duration::from_secs(10) {
                sleep(Duration::from_millis(5));
            }
            let _ = child.kill();
            let _ = child.wait();
        }
        while sys::is_mounted(&self.mount) && sys::detach(&self.mount).is_ok() {}
    }
}

/// Runs a command and returns its output. After `limit`, kills it and fails the test.
pub fn run(mut command: Command, limit: Duration) -> Output {
    if let Some(name) = command.get_program().to_str().filter(|name| !name.contains('/')) {
        needs::program(name);
    }
    let what = format!("{command:?}");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = spawn::spawn(command, libc::SIGKILL).unwrap_or_else(|e| panic!("{what}: {e}"));
    let drain = |stream: Option<Box<dyn io::Read + Send>>| {
        thread::spawn(move || {
            let mut bytes = Vec::new();
            stream.expect("piped").read_to_end(&mut bytes).map(|_| bytes).unwrap_or_default()
        })
    };
    let out = drain(child.stdout.take().map(|s| Box::new(s) as _));
    let err = drain(child.stderr.take().map(|s| Box::new(s) as _));
    let status = wait_exit(&mut child, &what, limit);
    Output {
        status,
        stdout: out.join().expect("the reader does not panic"),
        stderr: err.join().expect("the reader does not panic"),
    }
}

/// A program's status and output in one string, for messages.
pub fn text(output: &Output) -> String {
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    format!("{}\n{out}{err}", output.status)
}
