//! `--staging` and `--staged`: close returns before the upload, and a crash of the mount loses
//! nothing.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use pando_tests::bytes::seeded;
use pando_tests::needs;
use pando_tests::pando::{DEADLINE, binary, run, scratch, text, wait_for};
use pando_tests::route::UPLOADED_BYTES;

use crate::assert_errno;
use crate::failures::faults::SmallDisk;
use crate::sharing::single_server::SingleServer;

fn pando(verb: &str, argument: &str) -> Output {
    let mut command = Command::new(binary());
    command.arg(verb).arg(argument);
    run(command, DEADLINE)
}

fn flush(path: &Path) -> Output {
    pando("flush", path.to_str().unwrap())
}

#[test]
fn staged_bytes_survive_a_mount_crash_and_reach_the_store() {
    needs::pando();
    let folder = scratch();
    let mut setup = SingleServer::start(1);
    fs::create_dir(setup.mount(0).join("steps")).unwrap();
    let staging = ["--staging", folder.path().to_str().unwrap(), "--staged", "/steps"];
    setup.add_mount(&staging);
    let (objects, away) = (setup.objects(), setup.objects().with_extension("away"));
    fs::rename(&objects, &away).unwrap();
    let files = [("large", 20 << 20), ("packed", UPLOADED_BYTES), ("small", 100_000), ("tiny", 10)];
    for (name, length) in files {
        fs::write(setup.mount(1).join("steps").join(name), seeded(length as u64, length)).unwrap();
    }
    setup.kill_mount(1);
    let status = text(&pando("status", setup.address()));
    assert!(status.contains(folder.path().to_str().unwrap()), "{status}");
    fs::rename(&away, &objects).unwrap();
    setup.add_mount(&staging);
    let flushed = flush(&setup.mount(2).join("steps"));
    assert!(flushed.status.success() && text(&flushed).contains("4 files"), "{}", text(&flushed));
    assert!(setup.metric(2, "stored_bytes_total") >= 20 << 20, "the store has them from this mount");
    drop(folder);
    for (name, length) in files {
        assert!(fs::read(setup.mount(0).join("steps").join(name)).unwrap() == seeded(length as u64, length), "{name}");
    }
    let elsewhere = flush(&objects);
    assert!(elsewhere.status.code() == Some(1) && text(&elsewhere).contains("not in a mount"), "{}", text(&elsewhere));
}

#[test]
fn give_up_needs_a_dead_mount_and_flush_reports_the_lost_bytes() {
    needs::pando();
    let folder = scratch();
    let mut setup = SingleServer::start(1);
    // `status` shows this name escaped on one line, and `gc` takes it as shown.
    let staging = folder.path().join("s\x1b[31m\nhealth on fire");
    setup.add_mount(&["--staging", staging.to_str().unwrap(), "--staged", "/"]);
    let path = setup.mount(0).join("file");
    fs::write(&path, seeded(1, 1 << 20)).unwrap();
    save_checkpoint(setup.mount(0), "1");
    let (objects, away) = (setup.objects(), setup.objects().with_extension("away"));
    fs::rename(&objects, &away).unwrap();
    fs::write(setup.mount(1).join("lost"), seeded(1, 1 << 20)).unwrap();
    save_checkpoint(setup.mount(1), "2");
    let status = text(&pando("status", setup.address()));
    let staging_disk = status
        .lines()
        .find_map(|line| line.strip_prefix("bytes of files are only on "))
        .expect("status names the disk");
    let address = setup.address().to_owned();
    let give_up = || {
        let mut command = Command::new(binary());
        command.args(["gc", &address, "--give-up", staging_disk]);
        run(command, DEADLINE)
    };
    let refused = give_up();
    assert!(refused.status.code() == Some(1) && text(&refused).contains("is alive"), "{}", text(&refused));
    setup.kill_mount(1);
    fs::rename(&away, &objects).unwrap();
    assert!(give_up().status.success());
    assert!(fs::read(setup.mount(0).join("lost")).is_err());
    let flushed = flush(setup.mount(0));
    let printed = text(&flushed);
    assert!(flushed.status.code() == Some(1) && printed.contains("lost: 1048576 bytes of it are lost"), "{printed}");
    assert!(flush(&path).status.success());
    assert_eq!(left_by_prune(setup.mount(0)), ["1", "2"]);
    save_checkpoint(setup.mount(0), "3");
    assert_eq!(left_by_prune(setup.mount(0)), ["3"]);

    let mut make_point = Command::new(binary());
    make_point.args(["backup", "create", &address]);
    assert!(run(make_point, DEADLINE).status.success());
    fs::remove_file(setup.mount(0).join("lost")).unwrap();
    wait_for("gc to give up the point", DEADLINE, || text(&pando("gc", &address)).contains("gave up").then_some(()));
}

#[test]
fn prune_keeps_the_last_whole_checkpoint_after_a_mount_finds_its_staged_bytes_gone() {
    needs::pando();
    let folder = scratch();
    let flags = ["--staging", folder.path().to_str().unwrap(), "--staged", "/"];
    let mut setup = SingleServer::start(1);
    setup.add_mount(&flags);
    save_checkpoint(setup.mount(0), "1");
    let away = setup.objects().with_extension("away");
    fs::rename(setup.objects(), &away).unwrap();
    save_checkpoint(setup.mount(1), "2");
    setup.kill_mount(1);
    fs::rename(&away, setup.objects()).unwrap();
    for entry in fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().path()) {
        if entry.is_dir() {
            fs::remove_dir_all(entry).unwrap();
        }
    }
    setup.add_mount(&flags);
    let is_staged = || text(&pando("status", setup.address())).contains("bytes of files are only on");
    wait_for("the end of the uploads", DEADLINE, || (!is_staged()).then_some(()));
    assert_eq!(left_by_prune(setup.mount(0)), ["1", "2"]);
}

#[test]
fn copy_that_shares_lost_staged_data_is_damaged_too() {
    needs::pando();
    let folder = scratch();
    let flags = ["--staging", folder.path().to_str().unwrap(), "--staged", "/", "--outage-timeout", "7s"];
    let setup = SingleServer::start_with(1, &flags);
    let last = setup.mount(0).join("last");
    fs::rename(setup.objects(), setup.objects().with_extension("away")).unwrap();
    fs::write(&last, seeded(1, 2 << 20)).unwrap();
    fs::copy(&last, setup.mount(0).join("best")).unwrap();
    assert!(setup.metric(0, "staging_bytes") < 3 << 20, "the copy shares the segment");
    fs::create_dir(setup.mount(0).join(".snap/staged")).unwrap();
    let clone = |name: &str| {
        let mut command = Command::new(binary());
        command.arg("clone").arg(setup.mount(0).join(".snap/staged/last")).arg(setup.mount(0).join(name));
        let cloned = run(command, DEADLINE);
        assert!(cloned.status.success(), "{}", text(&cloned));
    };
    clone("before");
    let mut delete = Command::new("find");
    delete.arg(folder.path()).args(["-type", "f", "-size", "+1000k", "-delete"]);
    assert!(run(delete, DEADLINE).status.success());
    wait_for("the damage of all three files", DEADLINE, || {
        let damaged = text(&pando("damaged", setup.address()));
        ["/last", "/best", "/before"].iter().all(|name| damaged.contains(name)).then_some(())
    });
    assert!(fs::copy(&last, setup.mount(0).join("later")).is_err());

    // The mount goes on staging, so its record does not show the loss.
    fs::write(setup.mount(0).join("other"), seeded(2, 2 << 20)).unwrap();
    clone("after");
    assert_errno(fs::rename(setup.mount(0).join("after"), setup.mount(0).join("published")), libc::EIO);
    let mut restore = Command::new(binary());
    restore.args(["snapshot", "restore"]).arg(setup.mount(0)).arg("staged");
    let restored = run(restore, DEADLINE);
    assert!(restored.status.success(), "{}", text(&restored));
    assert_errno(fs::rename(&last, setup.mount(0).join("published")), libc::EIO);
}

fn checkpoint_verb(verb: &str, path: &Path, flags: &[&str]) -> String {
    let mut command = Command::new(binary());
    command.args(["checkpoint", verb]).arg(path).args(flags);
    let output = run(command, DEADLINE);
    assert!(output.status.success(), "{verb}: {}", text(&output));
    String::from_utf8(output.stdout).unwrap()
}

fn save_checkpoint(mount: &Path, name: &str) {
    let checkpoint = mount.join("run").join(name);
    fs::create_dir_all(mount.join("run")).unwrap();
    let directory = checkpoint_verb("begin", &checkpoint, &[]);
    fs::write(Path::new(directory.trim_end()).join("weights"), seeded(1, 1 << 20)).unwrap();
    checkpoint_verb("done", &checkpoint, &["--rank", "0", "--ranks", "1"]);
}

fn left_by_prune(mount: &Path) -> Vec<&'static str> {
    checkpoint_verb("prune", &mount.join("run"), &["--keep", "1"]);
    Vec::from_iter(["1", "2", "3"].into_iter().filter(|name| mount.join("run").join(name).exists()))
}

#[test]
fn umount_reports_bytes_that_are_only_staged() {
    needs::pando();
    let folder = scratch();
    let mut setup = SingleServer::start_with_short_times(0);
    setup.add_mount(&["--staging", folder.path().to_str().unwrap(), "--staged", "/"]);
    fs::rename(setup.objects(), setup.objects().with_extension("away")).unwrap();
    fs::write(setup.mount(0).join("file"), seeded(1, 1 << 20)).unwrap();
    let message = pando("umount", setup.mount(0).to_str().unwrap());
    let printed = text(&message);
    assert!(message.status.code() == Some(1) && printed.contains(folder.path().to_str().unwrap()), "{printed}");
}

#[test]
fn full_staging_and_cache_disk_causes_no_error() {
    needs::pando();
    let folder = scratch();
    let disk = SmallDisk::new(folder.path().join("disk"), 10 << 20);
    let folder = |name: &str| disk.0.join(name).display().to_string();
    let (staging, cache) = (folder("staging"), folder("cache"));
    let setup = SingleServer::start_with(1, &["--staging", &staging, "--staged", "/", "--local-cache", &cache]);
    let data = seeded(7, 50 << 20);
    let path = setup.mount(0).join("file");
    fs::write(&path, &data).unwrap();
    for _ in 0..2 {
        assert!(fs::read(&path).unwrap() == data);
    }
    assert!(flush(&path).status.success());
}

#[test]
fn files_that_lost_staged_data_has_replaced_stay_in_the_backup() {
    needs::pando();
    let folder = scratch();
    let mut setup = SingleServer::start_with_short_times(1);
    setup.add_mount(&["--staging", folder.path().to_str().unwrap(), "--staged", "/"]);
    let reader = setup.mount(0).to_owned();
    let writer = setup.mount(1).to_owned();
    let address = setup.address().to_owned();
    let admin = |arguments: &[&str]| {
        let mut command = Command::new(binary());
        command.args(arguments).env("PANDO_META", &address);
        let output = run(command, DEADLINE);
        assert!(output.status.success(), "{}", text(&output));
        String::from_utf8(output.stdout).unwrap()
    };
    let names = ["renamed", "truncated", "removed"];
    for name in names {
        fs::write(reader.join(name), seeded(1, 2 << 20)).unwrap();
    }
    let point = admin(&["backup", "create", "--json"]);
    let point: serde_json::Value = serde_json::from_str(&point).unwrap();

    let away = setup.objects().with_extension("away");
    fs::rename(setup.objects(), &away).unwrap();
    fs::remove_file(writer.join("removed")).unwrap();
    for name in ["renamed.tmp", "truncated", "removed"] {
        fs::write(writer.join(name), seeded(2, 3 << 20)).unwrap();
    }
    fs::rename(writer.join("renamed.tmp"), writer.join("renamed")).unwrap();
    setup.kill_mount(1);
    fs::rename(&away, setup.objects()).unwrap();
    assert!(admin(&["gc"]).contains("stay for restore points"), "the session has not ended yet");
    let status = text(&pando("status", &address));
    let disk = status.lines().find_map(|line| line.strip_prefix("bytes of files are only on ")).unwrap();
    assert!(admin(&["gc", "--give-up", disk]).contains("stay for restore points"));

    let token = folder.path().join("token");
    let data = setup.objects().with_file_name("meta");
    fs::write(&token, admin(&["node", "token", "--data", data.to_str().unwrap()])).unwrap();
    let flags = ["--at", point["time"].as_str().unwrap(), "--token-file", token.to_str().unwrap()];
    let copy = reader.join("copy");
    for name in names {
        assert!(fs::read(reader.join(name)).is_err());
        admin(&[&["backup", "extract", &format!("/{name}"), copy.to_str().unwrap()], &flags[..]].concat());
        fs::rename(&copy, reader.join(name)).unwrap();
        assert!(fs::read(reader.join(name)).unwrap() == seeded(1, 2 << 20), "{name}");
    }
}
