//! Delegated directories: other mounts see all their content, even if the holder dies or pauses.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pando_tests::bytes::seeded;
use pando_tests::needs;
use pando_tests::pando::{DEADLINE, Options, Pando, TIME_SCALE, binary, run, text, wait_for};
use pando_tests::route::UPLOADED_BYTES;
use pando_tests::sys;

use crate::assert_same_bytes;
use crate::sharing::single_server::SingleServer;

/// The longest wait for a mount that does not answer, including the time of the test's own calls.
const REVOKE_TIME_MAX: Duration = Duration::from_secs(8);

fn fill(folder: &Path, files: u64) {
    fs::create_dir_all(folder.join("deep/er")).unwrap();
    for number in 0..files {
        fs::write(folder.join(format!("deep/{number}")), seeded(number, number as usize * 700)).unwrap();
    }
    fs::set_permissions(folder.join("deep/1"), fs::Permissions::from_mode(0o604)).unwrap();
    std::os::unix::fs::symlink("deep/1", folder.join("link")).unwrap();
}

fn check(folder: &Path, files: u64) {
    assert_eq!(fs::read_dir(folder.join("deep")).unwrap().count() as u64, files + 1);
    for number in 0..files {
        assert_same_bytes(
            &fs::read(folder.join(format!("deep/{number}"))).unwrap(),
            &seeded(number, number as usize * 700),
        );
    }
    assert_eq!(fs::metadata(folder.join("link")).unwrap().permissions().mode() & 0o777, 0o604);
}

/// The stat fields that must not change when the shard receives the delegated changes.
fn stat_fields(path: &Path) -> [i128; 9] {
    let meta = fs::symlink_metadata(path).unwrap();
    let times = [meta.mtime(), meta.mtime_nsec(), meta.ctime(), meta.ctime_nsec()].map(i128::from);
    let [modified, modified_nsec, changed, changed_nsec] = times;
    let (mode, uid, gid) = (meta.mode().into(), meta.uid().into(), meta.gid().into());
    [mode, uid, gid, meta.nlink().into(), meta.size().into(), modified, modified_nsec, changed, changed_nsec]
}

/// Without fsync the name would be sent some milliseconds later, which is after the kill.
#[test]
fn tree_that_has_left_a_delegation_shows_the_changes_of_others() {
    needs::pando();
    let setup = SingleServer::start(2);
    for is_evicted in [false, true] {
        let top = setup.mount(0).join(format!("attempt-{is_evicted}"));
        let step = format!("step-{is_evicted}");
        let mut parent = top.join("parent");
        fs::create_dir_all(parent.join("files")).unwrap();
        fs::write(parent.join("files/rank"), "weights").unwrap();
        assert!(parent.join("files/rank").exists());
        if is_evicted {
            fs::rename(&parent, top.join("renamed")).unwrap();
            parent = top.join("renamed");
        }
        fs::rename(parent.join("files"), setup.mount(0).join(&step)).unwrap();
        fs::remove_file(setup.mount(1).join(&step).join("rank")).unwrap();
        assert!(!setup.mount(0).join(&step).join("rank").exists(), "{step}");
    }
}

#[test]
fn fsync_makes_the_name_of_an_empty_file_durable() {
    needs::pando();
    let mut setup = SingleServer::start(1);
    for round in 1..=3 {
        let folder = setup.mount(round - 1).join(format!("new-{round}"));
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("first"), "").unwrap();
        let file = fs::File::create(folder.join("_SUCCESS")).unwrap();
        file.set_permissions(fs::Permissions::from_mode(0o604)).unwrap();
        file.sync_all().unwrap();
        setup.kill_mount(round - 1);
        setup.add_mount(&[]);
        let found = fs::metadata(setup.mount(round).join(format!("new-{round}/_SUCCESS")));
        assert_eq!(found.unwrap().permissions().mode() & 0o777, 0o604, "round {round}");
    }
}

#[test]
fn attributes_are_unchanged_by_the_recall_of_a_delegation() {
    needs::pando();
    needs::root();
    let setup = SingleServer::start(2);
    let (a, b) = (setup.mount(0).join("new"), setup.mount(1).join("new"));
    fs::create_dir(&a).unwrap();
    fs::set_permissions(&a, fs::Permissions::from_mode(0o2770)).unwrap();
    std::os::unix::fs::chown(&a, Some(7), Some(8)).unwrap();
    fill(&a, 12);
    fs::remove_file(a.join("deep/5")).unwrap();
    fs::rename(a.join("deep/6"), a.join("deep/er/six")).unwrap();
    fs::File::open(a.join("deep/3")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    std::os::unix::fs::chown(a.join("deep/4"), Some(5), None).unwrap();
    let names = ["", "deep", "deep/er", "deep/er/six", "link", "deep/0", "deep/1", "deep/3", "deep/4", "deep/11"];
    let before = names.map(|name| stat_fields(&a.join(name)));
    for (name, before) in names.iter().zip(before) {
        assert_eq!(stat_fields(&b.join(name)), before, "{name}");
        assert_eq!(stat_fields(&a.join(name)), before, "{name}, after the other mount has looked");
    }
}

#[test]
fn other_mount_sees_all_of_a_delegated_directory_at_once() {
    needs::pando();
    let setup = SingleServer::start(2);
    let (a, b) = (setup.mount(0), setup.mount(1));
    for round in 0..10 {
        let name = format!("new-{round}");
        fill(&a.join(&name), 30);
        let start = Instant::now();
        check(&b.join(&name), 30);
        assert!(start.elapsed() < Duration::from_secs(2), "{:?}", start.elapsed());
        // The delegation has ended, and both mounts may change the directory.
        fs::write(b.join(&name).join("theirs"), b"theirs").unwrap();
        assert_same_bytes(&fs::read(a.join(&name).join("theirs")).unwrap(), b"theirs");
        fs::write(a.join(&name).join("ours"), b"ours").unwrap();
        assert_same_bytes(&fs::read(b.join(&name).join("ours")).unwrap(), b"ours");
    }
    fs::create_dir(a.join("full")).unwrap();
    fs::write(a.join("full/file"), b"x").unwrap();
    crate::assert_errno(fs::remove_dir(b.join("full")), libc::ENOTEMPTY);
}

/// Other mounts also do not wait long for the dead mount.
#[test]
fn synced_delegated_directory_survives_a_crash_of_its_mount() {
    needs::pando();
    let mut setup = SingleServer::start(2);
    fill(&setup.mount(0).join("new"), 30);
    fs::File::open(setup.mount(0).join("new/deep")).unwrap().sync_all().unwrap();
    setup.kill_mount(0);
    let start = Instant::now();
    check(&setup.mount(1).join("new"), 30);
    assert!(start.elapsed() < REVOKE_TIME_MAX, "{:?}", start.elapsed());
}

/// When the mount resumes, it sees the changes that others have made.
#[test]
fn delegation_of_a_paused_mount_is_revoked() {
    needs::pando();
    let setup = SingleServer::start(2);
    let (a, b) = (setup.mount(0).join("new"), setup.mount(1).join("new"));
    fill(&a, 30);
    fs::File::open(a.join("deep")).unwrap().sync_all().unwrap();
    setup.signal_mount(0, libc::SIGSTOP);
    let start = Instant::now();
    check(&b, 30);
    fs::write(b.join("deep/theirs"), b"theirs").unwrap();
    let waited = start.elapsed();
    setup.signal_mount(0, libc::SIGCONT);
    assert!(waited < REVOKE_TIME_MAX, "{waited:?}");
    assert_same_bytes(&fs::read(a.join("deep/theirs")).unwrap(), b"theirs");
    fs::write(a.join("deep/ours"), b"ours").unwrap();
    assert_same_bytes(&fs::read(b.join("deep/ours")).unwrap(), b"ours");
}

#[test]
fn delegated_changes_reach_a_restarted_server() {
    needs::pando();
    let mut setup = SingleServer::start(2);
    let folder = setup.mount(0).join("new");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("first"), b"x").unwrap();
    setup.kill_server();
    std::thread::scope(|scope| {
        let made =
            scope.spawn(|| (0..200u64).for_each(|n| fs::write(folder.join(n.to_string()), seeded(n, 900)).unwrap()));
        std::thread::sleep(Duration::from_millis(300));
        setup.start_server();
        made.join().unwrap();
    });
    assert!(sys::is_mounted(setup.mount(0)));
    let other = setup.mount(1).join("new");
    assert_eq!(fs::read_dir(&other).unwrap().count(), 201);
    (0..200u64).for_each(|n| assert_same_bytes(&fs::read(other.join(n.to_string())).unwrap(), &seeded(n, 900)));
}

/// The commit happens after the close, and concurrent readers must not notice that.
#[test]
fn file_after_async_close_is_always_complete_on_its_own_mount() {
    let pando = Pando::up_with(Options { args: vec!["--async-close".into()], ..Options::default() });
    let (made, done) = (AtomicU64::new(0), AtomicBool::new(false));
    let name = |number: u64| pando.path(format!("{}/{number}", number % 7));
    (0..7).for_each(|folder| fs::create_dir(pando.path(folder.to_string())).unwrap());
    let assert_complete = |meta: fs::Metadata| assert_eq!(meta.len(), 700);
    std::thread::scope(|scope| {
        for reader in 0..3u64 {
            let (made, done, name, pando) = (&made, &done, &name, &pando);
            scope.spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    let last = made.load(Ordering::Acquire);
                    if last == 0 {
                        continue;
                    }
                    match reader {
                        0 => assert_complete(fs::metadata(name(last - 1)).unwrap()),
                        1 => assert_eq!(fs::read(name(last - 1)).unwrap().len(), 700),
                        _ => {
                            let folder = pando.path((last % 7).to_string());
                            let entries: Vec<_> = fs::read_dir(folder).unwrap().map(Result::unwrap).collect();
                            let closed = |path: &Path| {
                                path.file_name().unwrap().to_str().unwrap().parse::<u64>().unwrap() < last
                            };
                            entries
                                .iter()
                                .filter(|entry| closed(&entry.path()))
                                .for_each(|entry| assert_complete(entry.metadata().unwrap()));
                        }
                    }
                }
            });
        }
        for number in 0..6000 {
            fs::write(name(number), [b'j'; 700]).unwrap();
            made.store(number + 1, Ordering::Release);
        }
        done.store(true, Ordering::Relaxed);
    });
}

/// One log entry makes both the name and the content durable.
#[test]
fn create_write_and_fsync_cost_one_log_entry() {
    const FILES: u64 = 100;
    needs::pando();
    let pando = Pando::up();
    let folder = pando.path("new");
    fs::create_dir(&folder).unwrap();
    let applied = || pando.json("status")["applied"].as_u64().expect("status has the applied index");
    let before = applied();
    for number in 0..FILES {
        let mut file = fs::File::create_new(folder.join(number.to_string())).unwrap();
        file.write_all(&seeded(number, 3000)).unwrap();
        file.sync_all().unwrap();
    }
    let entries = applied() - before;
    assert!(entries < FILES * 3 / 2, "{entries} log entries for {FILES} files");
}

/// The closed file exists only in the mount's memory.
#[test]
fn umount_is_refused_while_closed_files_cannot_be_stored() {
    needs::pando();
    let setup = SingleServer::start_with(2, &["--async-close"]);
    let (file, objects) = (setup.mount(0).join("new/file"), setup.objects());
    let away = objects.with_extension("away");
    fs::create_dir(file.parent().unwrap()).unwrap();
    fs::rename(&objects, &away).unwrap();
    fs::write(&file, seeded(1, UPLOADED_BYTES)).unwrap();
    let umount = || {
        let mut command = Command::new(binary());
        command.arg("umount").arg(setup.mount(0));
        run(command, DEADLINE)
    };
    let refused = umount();
    assert!(refused.status.code() == Some(1) && text(&refused).contains("stays mounted"), "{}", text(&refused));
    fs::rename(&away, &objects).unwrap();
    let done = umount();
    assert!(done.status.success(), "{}", text(&done));
    assert_same_bytes(&fs::read(setup.mount(1).join("new/file")).unwrap(), &seeded(1, UPLOADED_BYTES));
}

fn sessions(setup: &SingleServer) -> usize {
    std::thread::sleep(Duration::from_millis(200));
    let mut list = Command::new(binary());
    list.args(["--json", "session", "list", setup.address()]);
    serde_json::from_slice::<Vec<serde_json::Value>>(&run(list, DEADLINE).stdout).unwrap().len()
}

/// The delegation ends with the session.
#[test]
fn mount_whose_session_expired_sees_changes_in_its_delegated_directory() {
    needs::pando();
    let setup = SingleServer::start_with_short_times(2);
    let (here, there) = (setup.mount(0).join("d"), setup.mount(1).join("d"));
    fs::create_dir(&here).unwrap();
    fs::write(here.join("mine"), "1").unwrap();
    assert_eq!(sessions(&setup), 2);
    setup.signal_mount(0, libc::SIGSTOP);
    wait_for("the end of the paused mount's session", DEADLINE, || (sessions(&setup) == 1).then_some(()));
    fs::write(there.join("theirs"), "2").unwrap();
    setup.signal_mount(0, libc::SIGCONT);
    wait_for("the other mount's file", DEADLINE, || here.join("theirs").exists().then_some(()));
    let begun = Instant::now();
    for round in 0.. {
        let names: Vec<_> = fs::read_dir(&here).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert!(names.iter().any(|name| name == "theirs"), "after {:?}: {names:?}", begun.elapsed());
        if begun.elapsed() > Duration::from_secs(12) / TIME_SCALE {
            fs::write(here.join("later"), round.to_string()).unwrap();
            assert_same_bytes(&fs::read(there.join("later")).unwrap(), round.to_string().as_bytes());
            return;
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}
