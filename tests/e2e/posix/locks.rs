//! flock and fcntl locks between processes, on one mount and on two of one file system.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use pando_tests::needs;
use pando_tests::pando::{DEADLINE, run, text, wait_for};
use pando_tests::{spawn, sys};

use crate::TestDir;
use crate::posix::programs::python;
use crate::sharing::single_server::SingleServer;

/// A Python process that has the file open. It evaluates each input line and prints the result.
struct LockProcess {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

const SCRIPT: &str = "
import fcntl, errno, mmap, os, struct, sys, threading
f = open(sys.argv[1], 'r+b')
EX, SH, UN, NB = fcntl.LOCK_EX, fcntl.LOCK_SH, fcntl.LOCK_UN, fcntl.LOCK_NB
def flock(how): fcntl.flock(f, how)
def lockf(how, start, length): fcntl.lockf(f, how, length, start)
def holder(start, length):
    ask = struct.pack('hhqqi4x', fcntl.F_WRLCK, 0, start, length, 0)
    kind, _, at, size, pid = struct.unpack('hhqqi4x', fcntl.fcntl(f, fcntl.F_GETLK, ask))
    return None if kind == fcntl.F_UNLCK else (at, size)
def ofd(start, length):
    fcntl.fcntl(f, 37, struct.pack('hhqqi4x', fcntl.F_WRLCK, 0, start, length, 0))
def map_file(path):
    global pages
    pages = mmap.mmap(os.open(path, os.O_RDWR), 0)
def put(data): pages[:len(data)] = data
def store(data): put(data) or pages.flush()
def in_thread(call, *arguments):
    thread = threading.Thread(target=call, args=arguments)
    thread.start()
    thread.join()
def open_and_close(): open(sys.argv[1], 'r+b').close()
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except OSError as e:
        print(errno.errorcode[e.errno], flush=True)
";

impl LockProcess {
    fn open(path: &Path) -> LockProcess {
        let mut command = Command::new("python3");
        command.arg("-u").arg("-c").arg(SCRIPT).arg(path).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = spawn::spawn(command, libc::SIGKILL).expect("python3 is installed");
        let input = child.stdin.take().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        LockProcess { child, input, output }
    }

    fn send(&mut self, line: &str) {
        writeln!(self.input, "{line}").unwrap();
    }

    fn answer(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        line.trim().to_owned()
    }

    #[track_caller]
    fn assert_result(&mut self, line: &str, answer: &str) {
        self.send(line);
        assert_eq!(self.answer(), answer, "{line}");
    }
}

impl Drop for LockProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a case with two processes on one mount, then with each on a mount of its own.
fn on_one_and_two_mounts(name: &str, case: impl Fn(&mut LockProcess, &mut LockProcess)) {
    let test_dir = TestDir::new(name);
    let path = test_dir.path("file");
    std::fs::write(&path, [0; 100]).unwrap();
    case(&mut LockProcess::open(&path), &mut LockProcess::open(&path));
    if !test_dir.is_plain() {
        let (_wired, [a, b]) = two_mounts();
        case(&mut LockProcess::open(&a), &mut LockProcess::open(&b));
    }
}

/// Starts two mounts, and returns the path of one file on each.
fn two_mounts() -> (SingleServer, [PathBuf; 2]) {
    needs::pando();
    let setup = SingleServer::start(2);
    let paths = [0, 1].map(|mount| setup.mount(mount).join("file"));
    std::fs::write(&paths[0], [0; 100]).unwrap();
    (setup, paths)
}

#[test]
fn flock_excludes_and_shares() {
    on_one_and_two_mounts("flock", |a, b| {
        a.assert_result("flock(EX)", "None");
        b.assert_result("flock(EX|NB)", "EAGAIN");
        b.assert_result("flock(SH|NB)", "EAGAIN");
        a.assert_result("flock(SH)", "None");
        b.assert_result("flock(SH|NB)", "None");
        b.assert_result("flock(EX|NB)", "EAGAIN");
        a.assert_result("flock(UN)", "None");
        b.assert_result("flock(EX|NB)", "None");
        a.assert_result("flock(SH|NB)", "EAGAIN");
        b.assert_result("f.close()", "None");
        // Use a blocking call: the last close reaches another mount with a delay.
        a.assert_result("flock(EX)", "None");
    });
}

#[test]
fn fcntl_locks_are_by_range() {
    on_one_and_two_mounts("fcntl", |a, b| {
        a.assert_result("lockf(EX, 10, 20)", "None");
        b.assert_result("lockf(EX|NB, 0, 10)", "None");
        b.assert_result("lockf(EX|NB, 30, 0)", "None");
        b.assert_result("lockf(EX|NB, 29, 1)", "EAGAIN");
        b.assert_result("holder(0, 100)", "(10, 20)");
        a.assert_result("lockf(UN, 15, 5)", "None");
        b.assert_result("lockf(SH|NB, 15, 5)", "None");
        b.assert_result("lockf(SH|NB, 14, 1)", "EAGAIN");
        a.assert_result("lockf(SH|NB, 15, 5)", "None");
        a.assert_result("lockf(EX|NB, 15, 5)", "EAGAIN");
        a.assert_result("holder(0, 5)", "(0, 10)");
        a.assert_result("ofd(40, 5)", "EAGAIN");
        b.assert_result("lockf(UN, 0, 0)", "None");
        a.assert_result("holder(0, 100)", "None");
        a.assert_result("ofd(40, 5)", "None");
        b.assert_result("holder(40, 5)", "(40, 5)");
        a.assert_result("open_and_close()", "None");
        b.assert_result("lockf(EX|NB, 10, 20)", "None");
        b.assert_result("lockf(EX|NB, 40, 5)", "EAGAIN");
        a.assert_result("f.close()", "None");
        b.assert_result("lockf(EX, 40, 5)", "None");
    });
}

/// Both locks cover the whole file, so they look alike in FUSE requests.
#[test]
fn program_that_takes_flock_and_fcntl_does_not_block_itself() {
    on_one_and_two_mounts("both", |a, b| {
        a.assert_result("flock(EX|NB)", "None");
        a.assert_result("lockf(EX|NB, 0, 0)", "None");
        a.assert_result("flock(UN)", "None");
        b.assert_result("lockf(SH|NB, 0, 0)", "EAGAIN");
        b.assert_result("flock(EX|NB)", "None");
        a.assert_result("lockf(UN, 0, 0)", "None");
        a.assert_result("flock(SH|NB)", "EAGAIN");
        b.assert_result("lockf(EX|NB, 0, 0)", "None");
    });
}

#[test]
fn waiting_lock_is_granted_when_the_holder_ends() {
    for lock in ["flock(EX)", "lockf(EX, 0, 0)"] {
        on_one_and_two_mounts(&format!("waiting_{}", &lock[..5]), |a, b| {
            a.assert_result(lock, "None");
            b.send(lock);
            let (sender, answer) = mpsc::channel();
            let waiter = b.child.id();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    let _ = sender.send(b.answer());
                });
                let early = answer.recv_timeout(Duration::from_millis(200));
                a.child.kill().unwrap();
                a.child.wait().unwrap();
                let granted = answer.recv_timeout(Duration::from_secs(10));
                sys::signal(waiter, libc::SIGKILL).unwrap(); // Ends the reader thread in any case.
                assert!(early.is_err(), "{lock} was granted twice");
                assert_eq!(granted.as_deref(), Ok("None"), "{lock}");
            });
        });
    }
}

#[test]
fn deadlock_gives_edeadlk_to_one_waiter() {
    on_one_and_two_mounts("deadlock", |a, b| {
        a.assert_result("lockf(EX, 0, 1)", "None");
        b.assert_result("lockf(EX, 1, 1)", "None");
        let (sender, answers) = mpsc::channel();
        std::thread::scope(|scope| {
            for (name, other, wanted) in [("a", a, "lockf(EX, 1, 1)"), ("b", b, "lockf(EX, 0, 1)")] {
                let sender = sender.clone();
                scope.spawn(move || {
                    other.send(wanted);
                    let answer = other.answer();
                    if answer == "EDEADLOCK" {
                        other.assert_result("lockf(UN, 0, 0)", "None");
                    }
                    sender.send((name, answer)).unwrap();
                });
                std::thread::sleep(Duration::from_millis(100));
            }
            let mut answers = [answers.recv().unwrap().1, answers.recv().unwrap().1];
            answers.sort();
            assert_eq!(answers, ["EDEADLOCK", "None"]);
        });
    });
}

/// `flock -w` waits in the system call until its timer sends a signal.
#[test]
fn signal_interrupts_a_lock_wait() {
    let waits = |holder: &Path, waiter: &Path| {
        let mut a = LockProcess::open(holder);
        a.assert_result("flock(EX)", "None");
        let mut command = Command::new("flock");
        command.args(["-w", "1"]).arg(waiter).arg("true");
        let begun = Instant::now();
        let output = run(command, Duration::from_secs(30));
        assert_eq!(output.status.code(), Some(1), "{}", text(&output));
        let took = begun.elapsed();
        assert!((Duration::from_millis(900)..Duration::from_secs(10)).contains(&took), "{took:?}");
    };
    let test_dir = TestDir::new("signal");
    let path = test_dir.path("file");
    std::fs::write(&path, [0; 100]).unwrap();
    waits(&path, &path);
    if !test_dir.is_plain() {
        let (_wired, [a, b]) = two_mounts();
        waits(&a, &b);
    }
}

/// The one test that waits for the real end of a session; the others scale it.
#[test]
fn locks_of_a_killed_mount_end_with_its_session() {
    let (mut setup, [a, b]) = two_mounts();
    let (mut a, mut b) = (LockProcess::open(&a), LockProcess::open(&b));
    a.assert_result("flock(EX)", "None");
    b.assert_result("flock(EX|NB)", "EAGAIN");
    a.assert_result("flock(UN)", "None");
    a.assert_result("lockf(EX, 0, 1)", "None");
    setup.kill_mount(0);
    b.assert_result("lockf(EX|NB, 0, 1)", "EAGAIN");
    let begun = Instant::now();
    b.assert_result("lockf(EX, 0, 1)", "None");
    assert!(begun.elapsed() < Duration::from_secs(45), "{:?}", begun.elapsed());
}

#[test]
fn paused_mount_does_not_write_under_the_lock_that_it_has_lost() {
    needs::pando();
    let setup = SingleServer::start_with_short_times(2);
    let paths = [0, 1].map(|mount| setup.mount(mount).join("state"));
    std::fs::write(&paths[0], "100").unwrap();
    let [mut former, mut next] = paths.each_ref().map(|path| LockProcess::open(path));
    former.assert_result("flock(EX) or os.pwrite(f.fileno(), b'101', 0)", "3");
    setup.signal_mount(0, libc::SIGSTOP);
    next.assert_result("flock(EX) or os.pwrite(f.fileno(), b'900', 0)", "3");
    next.assert_result("os.fsync(f)", "None");
    setup.signal_mount(0, libc::SIGCONT);
    former.assert_result("os.fsync(f)", "EIO");
    former.assert_result("os.pwrite(f.fileno(), b'102', 0)", "EIO");
    for path in paths {
        assert_eq!(std::fs::read(path).unwrap(), b"900");
    }
}

/// Pauses the first mount until a program on the second one has taken the lock.
fn take_over_lock(setup: &SingleServer, call: &str) -> LockProcess {
    let mut next = LockProcess::open(&setup.mount(1).join("lock"));
    setup.signal_mount(0, libc::SIGSTOP);
    next.assert_result(call, "None");
    setup.signal_mount(0, libc::SIGCONT);
    next
}

#[test]
fn lost_lock_stops_the_changes_of_its_process_and_children_but_not_of_others() {
    needs::pando();
    let setup = SingleServer::start_with_short_times(2);
    let [lock, data, log] = ["lock", "data", "log"].map(|name| setup.mount(0).join(name));
    for path in [&lock, &data, &log] {
        std::fs::write(path, "").unwrap();
    }
    let [mut former, mut bystander] = [(); 2].map(|()| LockProcess::open(&lock));
    former.assert_result(&format!("os.dup2(os.open({log:?}, os.O_WRONLY), 2)"), "2");
    former.assert_result(&format!("os.dup2(os.open({data:?}, os.O_WRONLY), 9)"), "9");
    former.assert_result("lockf(EX, 0, 1)", "None");
    let _next = take_over_lock(&setup, "lockf(EX, 0, 1)");

    former.assert_result(&format!("os.unlink({data:?})"), "EIO");
    former.assert_result("os.write(9, b'late')", "EIO");
    former.assert_result("os.write(2, b'why\\n')", "4");
    former.assert_result(&format!("os.system('rm {} 2>/dev/null') != 0", data.display()), "True");
    bystander.assert_result(&format!("os.truncate({data:?}, 3)"), "None");
    former.assert_result("f.close()", "None");
    former.assert_result("os.write(9, b'x')", "1");
    assert_eq!(std::fs::read(setup.mount(1).join("data")).unwrap(), b"x\0\0");
    assert_eq!(std::fs::read(setup.mount(1).join("log")).unwrap(), b"why\n");
}

#[test]
fn lost_lock_stops_the_mapped_stores_of_its_process_but_not_of_others() {
    needs::pando();
    let setup = SingleServer::start_with_short_times(2);
    let [lock, data, other] = ["lock", "data", "other"].map(|name| setup.mount(0).join(name));
    for path in [&lock, &data, &other] {
        std::fs::write(path, "old").unwrap();
    }
    let [mut former, mut bystander] = [(); 2].map(|()| LockProcess::open(&lock));
    bystander.assert_result(&format!("in_thread(map_file, {other:?}) or store(b'own')"), "None");
    former.assert_result(&format!("map_file({data:?}) or flock(EX) or store(b'one')"), "None");
    sys::signal(setup.mount_pid(0), libc::SIGKILL).unwrap();
    bystander.assert_result("store(b'own')", "None");
    let mut next = take_over_lock(&setup, "flock(EX)");
    next.assert_result(&format!("map_file({:?}) or store(b'two')", setup.mount(1).join("data")), "None");
    former.assert_result("pages.flush()", "None");
    let mut reader = LockProcess::open(&lock);
    reader.assert_result(&format!("map_file({data:?})"), "None");

    former.assert_result("store(b'bad')", "EIO");
    bystander.assert_result("store(b'new')", "None");
    assert_eq!(std::fs::read(setup.mount(1).join("data")).unwrap(), b"two");
    assert_eq!(std::fs::read(setup.mount(1).join("other")).unwrap(), b"new");
}

#[test]
fn store_under_a_lost_lock_is_refused_although_its_msync_follows_the_unlock() {
    needs::pando();
    for unlock in ["flock(UN)", "f.close()", "flock(EX)"] {
        let setup = SingleServer::start_with_short_times(2);
        let [lock, data] = ["lock", "data"].map(|name| setup.mount(0).join(name));
        for path in [&lock, &data] {
            std::fs::write(path, "old").unwrap();
        }
        let mut former = LockProcess::open(&lock);
        former.assert_result(&format!("map_file({data:?}) or flock(EX)"), "None");
        let mut next = take_over_lock(&setup, "flock(EX)");
        next.assert_result(&format!("map_file({:?}) or store(b'two')", setup.mount(1).join("data")), "None");
        next.assert_result("flock(UN)", "None");

        former.assert_result(&format!("put(b'bad') or {unlock}"), "None");
        former.assert_result("pages.flush()", "EIO");
        assert_eq!(std::fs::read(setup.mount(1).join("data")).unwrap(), b"two");
    }
}

#[test]
fn lost_lock_lets_others_empty_the_file_and_lock_it_through_old_descriptors() {
    needs::pando();
    let setup = SingleServer::start_with_short_times(2);
    let lock = setup.mount(0).join("lock");
    std::fs::write(&lock, "").unwrap();
    let [mut former, mut waiter] = [(); 2].map(|()| LockProcess::open(&lock));
    former.assert_result("flock(EX)", "None");
    drop(take_over_lock(&setup, "flock(EX)"));
    former.assert_result(&format!("open({lock:?}, 'w')"), "EIO");

    std::fs::write(&lock, "of another program").unwrap();
    waiter.assert_result("flock(EX) or os.pwrite(f.fileno(), b'1', 0)", "1");
    waiter.assert_result("flock(UN)", "None");
    former.assert_result("flock(EX) or os.pwrite(f.fileno(), b'x', 1)", "EIO");
    former.assert_result("flock(UN) or flock(EX) or os.pwrite(f.fileno(), b'2', 1)", "1");
    former.assert_result("os.fsync(f)", "None");
    assert_eq!(std::fs::read(setup.mount(1).join("lock")).unwrap(), b"12 another program");
}

#[test]
fn lost_lock_of_an_inherited_descriptor_stops_the_process_that_has_it() {
    needs::pando();
    let setup = SingleServer::start_with_short_times(2);
    let [lock, data] = ["lock", "data"].map(|name| setup.mount(0).join(name));
    std::fs::write(&lock, "").unwrap();
    let mut shell = LockProcess::open(&lock);
    shell.assert_result("os.dup2(f.fileno(), 9) and os.system('flock 9')", "0");
    let _next = take_over_lock(&setup, "flock(EX)");

    shell.assert_result(&format!("os.mkdir({data:?})"), "EIO");
    std::fs::write(&data, "of another program").unwrap();
    shell.assert_result("f.close() or os.close(9)", "None");
    shell.assert_result(&format!("os.unlink({data:?})"), "None");
}

#[test]
fn lost_lock_of_a_shell_does_not_stop_the_next_holder_on_its_mount() {
    needs::pando();
    let setup = SingleServer::start_with_short_times(2);
    let [lock, data] = ["lock", "data"].map(|name| setup.mount(0).join(name));
    std::fs::write(&lock, "").unwrap();
    let [mut former, mut later] = [(); 2].map(|()| LockProcess::open(&lock));
    former.assert_result("os.dup2(f.fileno(), 9) and os.system('flock 9')", "0");
    drop(take_over_lock(&setup, "flock(EX)"));

    former.assert_result(&format!("os.mkdir({data:?})"), "EIO");
    later.assert_result("os.dup2(f.fileno(), 9) and os.system('flock 9')", "0");
    later.assert_result(&format!("os.mkdir({data:?})"), "None");
    former.assert_result(&format!("os.rmdir({data:?})"), "EIO");
}

#[test]
fn lost_lock_of_an_exited_process_stops_its_child_but_not_a_program_that_opens_the_file() {
    needs::pando();
    let setup = SingleServer::start_with_short_times(2);
    let [lock, data] = ["lock", "data"].map(|name| setup.mount(0).join(name));
    std::fs::write(&lock, "").unwrap();
    let [mut child, mut reader] = [(); 2].map(|()| LockProcess::open(&lock));
    // The parent stays a zombie, and its child answers from now on.
    child.assert_result("flock(EX) or os.fork() and os._exit(0)", "0");
    let _next = take_over_lock(&setup, "flock(EX)");

    child.assert_result(&format!("os.mkdir({data:?})"), "EIO");
    reader.assert_result(&format!("os.mkdir({data:?})"), "None");
}

#[test]
fn killed_holder_keeps_its_lock_until_its_waiting_change_has_ended() {
    needs::pando();
    let setup = SingleServer::start(1);
    let [lock, data] = ["lock", "data"].map(|name| setup.mount(0).join(name));
    for path in [&lock, &data] {
        std::fs::write(path, "").unwrap();
    }
    let [mut killed, mut next] = [(); 2].map(|()| LockProcess::open(&lock));
    killed.assert_result(&format!("os.dup2(os.open({data:?}, os.O_RDONLY), 9)"), "9");
    killed.assert_result("flock(EX)", "None");
    sys::signal(setup.server_pid(), libc::SIGSTOP).unwrap();
    killed.send("os.fchmod(9, 0)");
    let call = format!("/proc/{}/syscall", killed.child.id());
    let is_waiting = || std::fs::read_to_string(&call).unwrap().starts_with(&format!("{} ", libc::SYS_fchmod));
    wait_for("the call to wait", DEADLINE, || is_waiting().then_some(()));
    drop(killed);

    next.assert_result("flock(EX | NB)", "EAGAIN");
    sys::signal(setup.server_pid(), libc::SIGCONT).unwrap();
    next.assert_result("flock(EX)", "None");
}

/// Increments a counter without sync or close: the unlock alone must make the write visible.
const COUNT: &str = "
import fcntl, os, sys
f = os.open(sys.argv[1], os.O_RDWR)
for i in range(200):
    fcntl.lockf(f, fcntl.LOCK_EX)
    n = int(os.pread(f, 100, 0).split(b'\\0')[0] or b'0')
    os.pwrite(f, b'%d' % (n + 1), 0)
    fcntl.lockf(f, fcntl.LOCK_UN)
";

#[test]
fn writes_under_a_lock_are_visible_to_the_next_holder() {
    let (_wired, paths) = two_mounts();
    std::thread::scope(|scope| {
        for path in [&paths[0], &paths[1], &paths[0]] {
            scope.spawn(|| python(COUNT, &[path]));
        }
    });
    assert!(std::fs::read(&paths[1]).unwrap().starts_with(b"600\0"));
}

const TRANSACTIONS: &str = "
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], timeout=60, isolation_level=None)
for i in range(40):
    db.execute('begin immediate'); db.execute('update c set n = n + 1')
    db.execute('insert into t values (?)', (b'x' * 3000,)); db.execute('commit')
";

#[test]
fn sqlite_from_two_mounts_loses_no_update() {
    let (setup, _) = two_mounts();
    let paths = [0, 1].map(|mount| setup.mount(mount).join("data.db"));
    let begin = "import sqlite3, sys; db = sqlite3.connect(sys.argv[1])
db.execute('create table c (n)'); db.execute('create table t (v)'); db.execute('insert into c values (0)'); db.commit()";
    python(begin, &[&paths[0]]);
    std::thread::scope(|scope| {
        for path in paths.iter().chain(&paths) {
            scope.spawn(|| python(TRANSACTIONS, &[path]));
        }
    });
    let end = "import sqlite3, sys; db = sqlite3.connect(sys.argv[1])
print(db.execute('select n, (select count(*) from t) from c').fetchone(), db.execute('pragma integrity_check').fetchone())";
    assert_eq!(python(end, &[&paths[1]]).trim(), "(160, 160) ('ok',)");
}
