//! A mount's worker is replaced or killed. `./dev test kernels` runs this on kernels that cannot
//! resend requests.
//!
//! Not here: all that needs no other kernel (`tests/e2e/take_over`).

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::thread;

use pando_tests::bytes::seeded;
use pando_tests::pando::{DEADLINE, binary, run, text, wait_for};
use pando_tests::{needs, sys};

use crate::mount::old_kernels::pando_without;
use crate::sharing::single_server::SingleServer;
use crate::{assert_errno, assert_same_bytes};

#[test]
fn replacements_fail_no_call() {
    needs::pando();
    let setup = SingleServer::start(2);
    let mut log = File::create(setup.mount(0).join("log")).unwrap();
    let mut steps = 0;
    thread::scope(|scope| {
        let replacing = scope.spawn(|| {
            for _ in 0..5 {
                let mut replace = Command::new(binary());
                replace.args(["mount", "--replace"]).arg(setup.mount(0));
                let output = run(replace, DEADLINE);
                assert!(output.status.success(), "{}", text(&output));
            }
        });
        while !replacing.is_finished() {
            log.write_all(b"x").unwrap();
            fs::create_dir(setup.mount(0).join(steps.to_string())).unwrap();
            steps += 1;
        }
    });
    sys::close(log).unwrap();
    assert_same_bytes(&fs::read(setup.mount(1).join("log")).unwrap(), &b"x".repeat(steps));
    assert_eq!(fs::read_dir(setup.mount(1)).unwrap().count(), steps + 1);
}

#[test]
fn without_resend_a_crash_fails_open_calls_but_loses_no_data() {
    needs::pando();
    let mut setup = SingleServer::start(1);
    setup.add_mount_with_command(pando_without("resend"), &[]);
    let content = seeded(1, 100_000);
    fs::write(setup.mount(0).join("saved"), &content).unwrap();
    let holder = File::create(setup.mount(0).join("lock")).unwrap();
    holder.lock().unwrap();
    let [saved, waiter] = ["saved", "lock"].map(|name| File::open(setup.mount(1).join(name)).unwrap());
    let mut unsaved = File::create(setup.mount(1).join("unsaved")).unwrap();
    unsaved.write_all(&content).unwrap();

    let waiting = thread::Builder::new().name("lock-waiter".into()).spawn(move || waiter.lock()).unwrap();
    wait_for("the request for the lock", DEADLINE, || is_asleep("lock-waiter").then_some(()));
    // The worker reads requests in order, so it has that of the lock before it answers this one.
    fs::create_dir(setup.mount(1).join("later")).unwrap();
    sys::signal(setup.mount_pid(1), libc::SIGKILL).unwrap();
    wait_for("the end of the open call", DEADLINE, || waiting.is_finished().then_some(()));

    assert_errno(waiting.join().unwrap(), libc::EIO);
    unsaved.sync_all().unwrap();
    assert_same_bytes(&fs::read(setup.mount(0).join("unsaved")).unwrap(), &content);
    let mut read = vec![0; content.len()];
    saved.read_exact_at(&mut read, 0).unwrap();
    assert_same_bytes(&read, &content);
}

fn is_asleep(thread: &str) -> bool {
    let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
    let mut states = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    states.any(|state| state.contains(&format!("({thread}) S ")))
}
