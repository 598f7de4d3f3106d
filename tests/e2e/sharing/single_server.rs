//! One `pando server` with separate mounts: close-to-open consistency, server restarts, and mounts
//! of subdirectories.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use pando_tests::bytes::seeded;
use pando_tests::needs;
use pando_tests::pando::{
    DEADLINE, binary, run, scratch, scratch_in_memory, short_times, start_ready, text, wait_exit,
};
use pando_tests::port::Port;
use pando_tests::sys;

use crate::{assert_errno, assert_same_bytes};

/// One `pando server` and its mounts. All are stopped on drop.
pub struct SingleServer {
    server: Option<Child>,
    mounts: Vec<(PathBuf, Child)>,
    address: String,
    _port: Port,
    envs: Vec<(String, String)>,
    scratch: tempfile::TempDir,
}

impl SingleServer {
    pub fn start(mounts: usize) -> SingleServer {
        SingleServer::start_with(mounts, &[])
    }

    /// Starts a server, and mounts with extra arguments.
    pub fn start_with(mounts: usize, arguments: &[&str]) -> SingleServer {
        let mut setup = SingleServer::start_with_store(None, Vec::new());
        (0..mounts).for_each(|_| setup.add_mount(arguments));
        setup
    }

    /// Starts a server without mounts. `store` replaces the configuration lines of the local object
    /// store. All processes get the variables `envs`.
    pub fn start_with_store(store: Option<String>, envs: Vec<(String, String)>) -> SingleServer {
        SingleServer::start_in(scratch(), store, envs)
    }

    /// Starts a server and mounts whose sessions and retries end sooner.
    pub fn start_with_short_times(mounts: usize) -> SingleServer {
        let mut setup = SingleServer::start_with_store(None, short_times());
        (0..mounts).for_each(|_| setup.add_mount(&[]));
        setup
    }

    /// Starts a server whose data is on a tmpfs, where fsync is fast.
    pub fn start_in_memory(mounts: usize) -> SingleServer {
        let mut setup = SingleServer::start_in(scratch_in_memory(), None, Vec::new());
        (0..mounts).for_each(|_| setup.add_mount(&[]));
        setup
    }

    fn start_in(scratch: tempfile::TempDir, store: Option<String>, envs: Vec<(String, String)>) -> SingleServer {
        let port = Port::free();
        let address = port.address();
        let root = scratch.path().canonicalize().unwrap();
        fs::create_dir(root.join("objects")).unwrap();
        let store = store.unwrap_or_else(|| format!("object_store = \"file://{}\"", root.join("objects").display()));
        let config = format!("data = {:?}\nlisten = {address:?}\n{store}\n", root.join("meta"));
        fs::write(root.join("server.toml"), config).unwrap();
        let mut setup = SingleServer { server: None, mounts: Vec::new(), address, _port: port, envs, scratch };
        setup.start_server();
        setup
    }

    /// Adds a mount with extra arguments.
    pub fn add_mount(&mut self, arguments: &[&str]) {
        self.add_mount_with_command(Command::new(binary()), arguments);
    }

    /// Adds a mount through `command`, which must pass its further arguments to `pando`.
    pub fn add_mount_with_command(&mut self, mut command: Command, arguments: &[&str]) {
        let index = self.mounts.len();
        let dir = self.scratch.path().canonicalize().unwrap().join(format!("mnt-{index}"));
        command.arg("mount").arg(&self.address).arg(&dir).args(arguments);
        let child = self.started(command, &format!("mount-{index}"));
        self.mounts.push((dir, child));
    }

    fn started(&self, mut command: Command, name: &str) -> Child {
        command.envs(self.envs.clone());
        let log = |stream: &str| self.scratch.path().join(format!("{name}.{stream}"));
        start_ready(command, &log("out"), &log("err")).unwrap_or_else(|problem| panic!("{name}: {problem}"))
    }

    pub fn start_server(&mut self) {
        let mut command = Command::new(binary());
        command.arg("server").arg("--config").arg(self.scratch.path().join("server.toml"));
        self.server = Some(self.started(command, "server"));
    }

    pub fn kill_server(&mut self) {
        let mut server = self.server.take().unwrap();
        server.kill().unwrap();
        server.wait().unwrap();
    }

    pub fn mount(&self, index: usize) -> &Path {
        &self.mounts[index].0
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    /// The object store's folder.
    pub fn objects(&self) -> PathBuf {
        self.scratch.path().join("objects")
    }

    /// A metric of a mount, from `pando top`.
    pub fn metric(&self, mount: usize, name: &str) -> u64 {
        let mut top = Command::new(binary());
        top.args(["--json", "top"]).arg(self.mount(mount));
        let numbers = serde_json::from_slice::<serde_json::Value>(&run(top, DEADLINE).stdout).unwrap();
        numbers[name].as_u64().unwrap()
    }

    /// The number of bytes in the object store.
    pub fn stored_bytes(&self) -> u64 {
        fn below(folder: &Path) -> u64 {
            let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap());
            let bytes = entries.map(|entry| match entry.metadata() {
                Ok(found) if found.is_dir() => below(&entry.path()),
                // An upload has renamed its temporary file since the listing.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => 0,
                found => found.unwrap().len(),
            });
            bytes.sum()
        }
        below(&self.objects())
    }

    /// The process id of a mount's worker.
    pub fn mount_pid(&self, index: usize) -> u32 {
        sys::worker_of(self.mounts[index].1.id())
    }

    pub fn server_pid(&self) -> u32 {
        self.server.as_ref().unwrap().id()
    }

    /// The stderr of a mount's first process.
    pub fn mount_log(&self, index: usize) -> String {
        fs::read_to_string(self.scratch.path().join(format!("mount-{index}.err"))).unwrap()
    }

    /// Sends a signal to a mount's keeper. A pause and its end go to the worker instead.
    pub fn signal_mount(&self, index: usize, signal: i32) {
        if [libc::SIGSTOP, libc::SIGCONT].contains(&signal) {
            return sys::signal(self.mount_pid(index), signal).unwrap();
        }
        sys::signal(self.mounts[index].1.id(), signal).unwrap();
    }

    /// Stops a mount with SIGTERM and mounts again at the same point.
    pub fn restart_mount(&mut self, index: usize, arguments: &[&str]) {
        let (dir, child) = &mut self.mounts[index];
        sys::signal(child.id(), libc::SIGTERM).unwrap();
        wait_exit(child, "the mount", DEADLINE);
        let mut command = Command::new(binary());
        command.arg("mount").arg(&self.address).arg(dir).args(arguments);
        let child = self.started(command, &format!("mount-{index}-again"));
        self.mounts[index].1 = child;
    }

    pub fn kill_mount(&mut self, index: usize) {
        let child = &mut self.mounts[index].1;
        child.kill().unwrap();
        child.wait().unwrap();
    }
}

impl Drop for SingleServer {
    fn drop(&mut self) {
        let ends = self.mounts.iter_mut().map(|(_, child)| child).chain(&mut self.server);
        for child in ends {
            let _ = sys::signal(child.id(), libc::SIGTERM);
            let start = Instant::now();
            while child.try_wait().is_ok_and(|ended| ended.is_none()) && start.elapsed() < Duration::from_secs(10) {
                std::thread::sleep(Duration::from_millis(5));
            }
            let _ = child.kill();
            let _ = child.wait();
        }
        for (dir, _) in &self.mounts {
            while sys::is_mounted(dir) && sys::detach(dir).is_ok() {}
        }
    }
}

#[test]
fn mount_refuses_another_cluster_at_its_server_address() {
    needs::pando();
    let mut setup = SingleServer::start(1);
    fs::write(setup.mount(0).join("here"), b"x").unwrap();
    setup.kill_server();
    fs::rename(setup.scratch.path().join("meta"), setup.scratch.path().join("kept")).unwrap();
    setup.start_server();
    assert_errno(fs::write(setup.mount(0).join("there"), b"x"), libc::EIO);
    setup.kill_server();
    fs::remove_dir_all(setup.scratch.path().join("meta")).unwrap();
    fs::rename(setup.scratch.path().join("kept"), setup.scratch.path().join("meta")).unwrap();
    setup.start_server();
    fs::write(setup.mount(0).join("there"), b"x").unwrap();
}

#[test]
fn open_sees_a_file_closed_on_another_mount() {
    needs::pando();
    let setup = SingleServer::start(2);
    let (a, b) = (setup.mount(0), setup.mount(1));
    for (round, length) in [100usize, 50_000, 6 << 20, 10].into_iter().enumerate() {
        let seed = round as u64;
        // Overwrite one file and read it immediately on the other mount.
        fs::write(a.join("file"), seeded(seed, length)).unwrap();
        assert_same_bytes(&fs::read(b.join("file")).unwrap(), &seeded(seed, length));
        fs::write(b.join("back"), seeded(seed + 100, length)).unwrap();
        assert_same_bytes(&fs::read(a.join("back")).unwrap(), &seeded(seed + 100, length));
    }
    // An overwrite is invisible to other mounts until the close.
    let mut file = OpenOptions::new().write(true).truncate(true).open(a.join("file")).unwrap();
    file.write_all(b"the new tracker").unwrap();
    assert_same_bytes(&fs::read(b.join("file")).unwrap(), &seeded(3, 10));
    sys::close(file).unwrap();
    assert_same_bytes(&fs::read(b.join("file")).unwrap(), b"the new tracker");
    // Changes of names are visible immediately.
    fs::create_dir(a.join("dir")).unwrap();
    fs::rename(a.join("file"), a.join("dir/renamed")).unwrap();
    assert!(b.join("dir/renamed").exists() && !b.join("file").exists());
    fs::remove_file(b.join("dir/renamed")).unwrap();
    assert!(!a.join("dir/renamed").exists());
    assert_errno(File::open(a.join("dir/renamed")), libc::ENOENT);
}

#[test]
fn copy_shares_the_stored_bytes() {
    needs::pando();
    let setup = SingleServer::start(2);
    // All files below one top-level directory are in the same slot.
    let [here, there] = [0, 1].map(|mount| setup.mount(mount).join("job"));
    let (length, content) = (20usize << 20, seeded(1, 20 << 20));
    fs::create_dir(&here).unwrap();
    fs::create_dir(here.join("a")).unwrap();
    fs::write(here.join("a/file"), &content).unwrap();
    let before = setup.stored_bytes();
    let mut copy = Command::new("cp");
    copy.arg("-r").arg(here.join("a")).arg(here.join("b"));
    assert!(run(copy, DEADLINE).status.success());
    assert!(setup.stored_bytes() - before < 1 << 20, "{} bytes more for a copy", setup.stored_bytes() - before);
    assert_same_bytes(&fs::read(here.join("b/file")).unwrap(), &content);
    // A write to one file, or its removal, does not affect the other.
    let mut changed = content.clone();
    changed[5 << 20..6 << 20].fill(7);
    let file = OpenOptions::new().write(true).open(there.join("b/file")).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, &changed[5 << 20..6 << 20], 5 << 20).unwrap();
    sys::close(file).unwrap();
    assert_same_bytes(&fs::read(there.join("a/file")).unwrap(), &content);
    fs::remove_file(there.join("a/file")).unwrap();
    assert_same_bytes(&fs::read(here.join("b/file")).unwrap(), &changed);
    assert_eq!(fs::metadata(there.join("b/file")).unwrap().len(), length as u64);
}

#[test]
fn disjoint_ranges_from_two_mounts_are_all_kept() {
    needs::pando();
    use std::os::unix::fs::FileExt;
    let setup = SingleServer::start(2);
    let open = |mount: &Path| OpenOptions::new().write(true).open(mount.join("file")).unwrap();
    let (each, writers) = (3usize << 20, 4usize);
    File::create(setup.mount(0).join("file")).unwrap().set_len((each * writers) as u64).unwrap();
    std::thread::scope(|scope| {
        for writer in 0..writers {
            let file = open(setup.mount(writer % 2));
            scope.spawn(move || {
                for (index, part) in seeded(writer as u64, each).chunks(1 << 20).enumerate() {
                    file.write_all_at(part, (writer * each + (index << 20)) as u64).unwrap();
                }
                sys::close(file).unwrap();
            });
        }
    });
    for mount in 0..2 {
        let got = fs::read(setup.mount(mount).join("file")).unwrap();
        for writer in 0..writers {
            assert_same_bytes(&got[writer * each..(writer + 1) * each], &seeded(writer as u64, each));
        }
    }
}

#[test]
fn operations_wait_for_a_restarting_server() {
    needs::pando();
    let mut setup = SingleServer::start(1);
    let dir = setup.mount(0).to_owned();
    fs::write(dir.join("before"), seeded(1, 100_000)).unwrap();
    for round in 0..3u64 {
        setup.kill_server();
        std::thread::scope(|scope| {
            let work = scope.spawn(|| {
                // mkdir is not idempotent: a retry that took effect twice would say EEXIST.
                fs::create_dir(dir.join(format!("dir-{round}")))?;
                fs::write(dir.join(format!("file-{round}")), seeded(round, 70_000))?;
                fs::rename(dir.join(format!("file-{round}")), dir.join(format!("renamed-{round}")))
            });
            std::thread::sleep(Duration::from_millis(500));
            setup.start_server();
            work.join().unwrap().unwrap();
        });
        assert_same_bytes(&fs::read(dir.join(format!("renamed-{round}"))).unwrap(), &seeded(round, 70_000));
    }
    assert_same_bytes(&fs::read(dir.join("before")).unwrap(), &seeded(1, 100_000));
    let mut fsck = Command::new(binary());
    fsck.arg("fsck").arg(&setup.address);
    let output = run(fsck, DEADLINE);
    assert!(output.status.success(), "{}", text(&output));
}

/// Each commit replaces a small file's whole content, but must keep the other mount's changes.
#[test]
fn changes_of_a_small_file_by_two_mounts_are_all_kept() {
    needs::pando();
    use std::os::unix::fs::FileExt;
    let setup = SingleServer::start(2);
    fs::write(setup.mount(0).join("file"), [0; 100]).unwrap();
    std::thread::scope(|scope| {
        for writer in 0..2u8 {
            let path = setup.mount(writer as usize).join("file");
            scope.spawn(move || {
                for at in 0..50 {
                    let file = OpenOptions::new().write(true).open(&path).unwrap();
                    file.write_all_at(&[writer + 1], 2 * at + u64::from(writer)).unwrap();
                    sys::close(file).unwrap();
                }
            });
        }
    });
    assert_same_bytes(&fs::read(setup.mount(0).join("file")).unwrap(), &[1, 2].repeat(50));
}

#[test]
fn mount_without_a_server_is_refused() {
    needs::pando();
    let scratch = scratch();
    let dir = scratch.path().join("mnt");
    let mut command = Command::new(binary());
    let closed = Port::free();
    command.arg("mount").arg(closed.address()).arg(&dir).envs(short_times());
    let message = crate::failures::faults::assert_one_line_error(&run(command, DEADLINE), 1);
    assert!(message.contains(&closed.address()), "{message}");
    assert!(!sys::is_mounted(&dir));
    // A mount whose server never returns still exits on SIGTERM.
    let mut setup = SingleServer::start_with_short_times(1);
    fs::write(setup.mount(0).join("file"), b"x").unwrap();
    setup.kill_server();
    let (dir, child) = &mut setup.mounts[0];
    sys::signal(child.id(), libc::SIGTERM).unwrap();
    wait_exit(child, "the end of a mount without its server", DEADLINE);
    assert!(!sys::is_mounted(dir), "still mounted");
}

/// Runs `pando` directly with the arguments of mount(8), which only searches system folders.
#[test]
fn mount_helper_applies_its_options() {
    needs::pando();
    let setup = SingleServer::start(1);
    fs::write(setup.mount(0).join("file"), b"text").unwrap();
    let (dir, log) = (setup.scratch.path().join("fstab"), setup.scratch.path().join("log"));
    fs::create_dir(&dir).unwrap();
    let mount = |options: &str| {
        let options = format!("{options},log={}", log.display());
        let mut command = Command::new(binary());
        command.arg(&setup.address).arg(&dir).args(["-o", &options]);
        run(command, Duration::from_secs(30))
    };
    let mounted = mount("ro,noexec,_netdev,nofail,memory_max=64M");
    assert!(mounted.status.success(), "{}", text(&mounted));
    assert_eq!(fs::read(dir.join("file")).unwrap(), b"text");
    assert_errno(fs::write(dir.join("new"), b"x"), libc::EROFS);
    let mut umount = Command::new(binary());
    umount.arg("umount").arg(&dir);
    assert!(run(umount, Duration::from_secs(30)).status.success());
    let unknown = mount("quota");
    assert!(!unknown.status.success() && text(&unknown).contains("`quota` is not known"), "{}", text(&unknown));
    assert!(!sys::is_mounted(&dir));
}

/// The mount sees nothing above the directory, and other mounts see its changes.
#[test]
fn subdirectory_can_be_mounted_as_the_root() {
    needs::pando();
    let setup = SingleServer::start(1);
    let whole = setup.mount(0);
    fs::create_dir_all(whole.join("team/data/deep")).unwrap();
    fs::write(whole.join("file"), b"x").unwrap();
    let dir = setup.scratch.path().join("alone");
    let mount = |directory: &str| {
        let mut command = Command::new(binary());
        command.args(["mount", "--daemon", "--log"]).arg(setup.scratch.path().join("log"));
        command.arg(format!("{}{directory}", setup.address)).arg(&dir);
        run(command, Duration::from_secs(30))
    };
    for (directory, reason) in
        [("/team/none", "there is no directory `team/none`"), ("/file", "`file` is not a directory")]
    {
        let refused = mount(directory);
        assert!(!refused.status.success() && text(&refused).contains(reason), "{}", text(&refused));
    }
    let mounted = mount("/team/data");
    assert!(mounted.status.success(), "{}", text(&mounted));
    let names = |of: &Path| fs::read_dir(of).unwrap().map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>();
    assert_eq!(names(&dir), ["deep"]);
    fs::write(dir.join("new"), b"text").unwrap();
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o750)).unwrap();
    assert_eq!(fs::metadata(&dir).unwrap().mode() & 0o777, 0o750);
    assert_eq!(names(&dir.join("deep/..")).len(), 2);
    fs::rename(dir.join("new"), dir.join("deep/new")).unwrap();
    assert_eq!(fs::read(whole.join("team/data/deep/new")).unwrap(), b"text");
    let mut umount = Command::new(binary());
    umount.arg("umount").arg(&dir);
    assert!(run(umount, Duration::from_secs(30)).status.success());
}
