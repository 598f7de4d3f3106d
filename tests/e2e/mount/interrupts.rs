//! Signals end programs that wait for a lock, the metadata or the store, and disturb no others.

use std::fs::{self, File};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use pando_tests::bytes::seeded;
use pando_tests::needs;
use pando_tests::pando::{DEADLINE, binary, run, text, wait_exit, wait_for};
use pando_tests::{spawn, sys};

use crate::failures::faults::segments_below;
use crate::sharing::single_server::SingleServer;

/// Well below the 30 s for which a mount waits for its servers.
const SOON: Duration = Duration::from_secs(15);

/// Starts a shell script with `path` as `$0`.
fn start(script: &str, path: &Path) -> Child {
    let mut command = Command::new("env");
    command.args(["--default-signal", "sh", "-c", script]).arg(path);
    spawn::spawn(command, libc::SIGKILL).unwrap()
}

pub fn waiting(script: &str, path: &Path) -> Child {
    let child = start(script, path);
    wait_until_stuck(&child);
    child
}

fn status(child: &Child) -> String {
    fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap()
}

fn wait_until_stuck(child: &Child) {
    let (mut before, mut unchanged) = (String::new(), 0);
    wait_for("a waiting program", DEADLINE, || {
        let status = status(child);
        assert!(!status.contains("State:\tZ"), "it did not wait: {status}");
        let switches = status.split_once("voluntary_ctxt").unwrap().1;
        unchanged = if status.contains("State:\tS") && switches == before { unchanged + 1 } else { 0 };
        before = switches.into();
        (unchanged == 40).then_some(())
    });
}

pub fn end_with(signal: i32, child: &mut Child) -> ExitStatus {
    sys::signal(child.id(), signal).unwrap();
    wait_for("the end after a signal", SOON, || child.try_wait().unwrap())
}

/// Adds a mount that cannot see its callers. `unshare` ignores SIGTERM: end it with `kill_mount`.
fn add_mount_in_pid_namespace(setup: &mut SingleServer) {
    needs::root();
    let mut command = Command::new("unshare");
    command.args(["--pid", "--kill-child"]).arg(binary());
    setup.add_mount_with_command(command, &[]);
}

#[test]
fn flock_from_outside_the_pid_namespace_excludes_others_and_its_wait_can_be_killed() {
    needs::pando();
    let mut setup = SingleServer::start(1);
    add_mount_in_pid_namespace(&mut setup);
    let holder = File::create(setup.mount(1).join("lock")).unwrap();
    holder.lock().unwrap();
    for signal in [libc::SIGKILL, libc::SIGINT] {
        let mut waiter = waiting("exec flock $0/lock true", setup.mount(1));
        assert_eq!(end_with(signal, &mut waiter).signal(), Some(signal));
    }
    let visible = File::open(setup.mount(0).join("lock")).unwrap();
    assert!(visible.try_lock().is_err());
    holder.unlock().unwrap();
    visible.try_lock().unwrap();
    setup.kill_mount(1);
}

#[test]
fn without_servers_signals_end_programs_and_df_answers() {
    needs::pando();
    needs::root();
    let mut setup = SingleServer::start(1);
    add_mount_in_pid_namespace(&mut setup);
    (0..2).for_each(|mount| _ = sys::statvfs(setup.mount(mount)).unwrap());
    setup.kill_server();
    let mut invisible = waiting("exec ls $0/a", setup.mount(1));
    sys::signal(invisible.id(), libc::SIGTERM).unwrap();
    let mut undisturbed = waiting("trap : USR1; true > $0/b", setup.mount(0));
    sys::signal(undisturbed.id(), libc::SIGUSR1).unwrap();
    assert_eq!(end_with(libc::SIGTERM, &mut invisible).signal(), Some(libc::SIGTERM));
    // The leases have expired by now.
    let mut df = Command::new("df");
    df.arg(setup.mount(1)).uid(1000);
    let output = run(df, SOON);
    assert!(output.status.success(), "{}", text(&output));
    setup.start_server();
    assert!(undisturbed.wait().unwrap().success());
    setup.kill_mount(1);
}

#[test]
fn ctrl_c_ends_lookups_and_listings_with_and_without_a_handler() {
    needs::pando();
    let mut setup = SingleServer::start(1);
    setup.kill_server();
    for script in ["exec ls $0", "exec ls $0/a", "exec touch $0/b"] {
        assert_eq!(end_with(libc::SIGINT, &mut waiting(script, setup.mount(0))).signal(), Some(libc::SIGINT));
    }
    let mut handling = waiting("trap 'exit 7' INT; test -e $0/c; true", setup.mount(0));
    assert_eq!(end_with(libc::SIGINT, &mut handling).code(), Some(7));
    setup.start_server();
}

#[test]
fn interrupted_requests_leave_no_handle_lock_or_stale_name() {
    needs::pando();
    let setup = SingleServer::start_with(2, &["--sync-names"]);
    let (here, there) = (setup.mount(0).to_owned(), setup.mount(1).to_owned());
    // Each script stops itself before the call that is to wait. The writer comes last, because the
    // mount commits idle data after some seconds, and then a close has nothing to wait for.
    let stop = "kill -STOP $$";
    let scripts = [
        format!("exec 3< $0/locked; {stop}; exec flock 3"),
        format!("test -r $0/opened; {stop}; exec cat $0/opened"),
        format!("test -e $0/dir/new; test -e $0/dir/new; {stop}; true > $0/dir/new"),
        format!("exec > $0/written; echo data; {stop}; exec >&-"),
    ];
    fs::create_dir(here.join("dir")).unwrap();
    ["locked", "opened"].iter().for_each(|name| fs::write(here.join(name), b"x").unwrap());
    let mut children = scripts.map(|script| {
        let child = start(&script, &here);
        wait_for(&script, DEADLINE, || status(&child).contains("State:\tT").then_some(()));
        child
    });
    sys::signal(setup.server_pid(), libc::SIGSTOP).unwrap();
    children.iter().for_each(|child| sys::signal(child.id(), libc::SIGCONT).unwrap());
    children.iter().for_each(wait_until_stuck);
    children.iter().for_each(|child| sys::signal(child.id(), libc::SIGTERM).unwrap());
    for child in &mut children {
        assert_eq!(end_with(libc::SIGTERM, child).signal(), Some(libc::SIGTERM));
    }
    sys::signal(setup.server_pid(), libc::SIGCONT).unwrap();
    wait_for("the closed file", SOON, || (fs::read(there.join("written")).unwrap() == b"data\n").then_some(()));
    // This create waits for the interrupted create in the same directory.
    fs::write(here.join("dir/later"), b"").unwrap();
    wait_for("the same names", SOON, || {
        (here.join("dir/new").exists() == there.join("dir/new").exists()).then_some(())
    });
    wait_for("no open file", SOON, || (setup.metric(0, "open_files") == 0).then_some(()));
    wait_for("a free lock", SOON, || File::open(there.join("locked")).unwrap().try_lock().ok());
}

#[test]
fn close_with_unsaved_data_waits_for_the_servers_unless_its_program_has_failed() {
    needs::pando();
    let mut setup = SingleServer::start_with_short_times(2);
    let mut children = [("good", "exit 0"), ("failed", "exit 3"), ("killed", "kill -KILL $$")].map(|(name, end)| {
        // The second line is written without the servers, so no write-back can save it.
        let script = format!("exec > $0/{name}; echo one; kill -STOP $$; echo two; {end}");
        let child = start(&script, setup.mount(0));
        wait_for(&script, DEADLINE, || status(&child).contains("State:\tT").then_some(()));
        child
    });
    setup.kill_server();
    children.iter().for_each(|child| sys::signal(child.id(), libc::SIGCONT).unwrap());
    let [good, failed, killed] = &mut children;
    assert_eq!(wait_exit(failed, "a failed program", DEADLINE).code(), Some(3));
    assert_eq!(wait_exit(killed, "a killed program", DEADLINE).signal(), Some(libc::SIGKILL));
    wait_for("a close that outlasts its deadline", DEADLINE, || {
        setup.mount_log(0).contains("a close waits").then_some(())
    });
    assert!(good.try_wait().unwrap().is_none(), "the program has ended without its data");
    setup.start_server();
    assert!(wait_exit(good, "the program", DEADLINE).success());
    assert_eq!(fs::read(setup.mount(1).join("good")).unwrap(), b"one\ntwo\n");
}

#[test]
fn sigterm_ends_a_read_that_waits_for_the_store() {
    needs::pando();
    let mut setup = SingleServer::start(2);
    fs::write(setup.mount(0).join("file"), seeded(1, 1 << 20)).unwrap();
    // Opening a pipe blocks like a store that does not answer.
    for (segment, _) in segments_below(&setup.objects()) {
        fs::remove_file(&segment).unwrap();
        sys::mknod(&segment, libc::S_IFIFO | 0o600, 0).unwrap();
    }
    let mut reader = waiting("exec dd if=$0/file of=/dev/null iflag=direct bs=64k", setup.mount(1));
    assert_eq!(end_with(libc::SIGTERM, &mut reader).signal(), Some(libc::SIGTERM));
    setup.kill_mount(1);
}
