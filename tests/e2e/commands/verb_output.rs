//! Arguments and output of the verbs for checkpoints, snapshots and caches.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use pando_tests::pando::{DEADLINE, Pando, binary, run, text, wait_for};
use serde_json::{Value, json};

fn command(directory: &Path, line: &str) -> Command {
    let mut command = Command::new(binary());
    command.current_dir(directory).args(line.split(' '));
    command
}

fn verb(directory: &Path, line: &str) -> Output {
    run(command(directory, line), DEADLINE)
}

#[track_caller]
fn shown(directory: &Path, line: &str) -> String {
    let output = verb(directory, line);
    assert!(output.status.success(), "{line}: {}", text(&output));
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn fails(directory: &Path, line: &str, words: &str) {
    let output = verb(directory, line);
    assert!(!output.status.success() && text(&output).contains(words), "{line}: {}", text(&output));
}

fn value(directory: &Path, line: &str) -> Value {
    serde_json::from_str(&shown(directory, &format!("{line} --json"))).unwrap()
}

#[test]
fn checkpoints_are_listed_with_size_and_date_and_pruned_by_name() {
    let pando = Pando::up();
    let top = pando.mount();
    for step in ["run/step-1", "run/step-2"] {
        let files = shown(top, &format!("checkpoint begin {step}"));
        fs::write(top.join(files.trim_end()).join("weights"), [0; 4096]).unwrap();
        shown(top, &format!("checkpoint done {step}"));
    }
    let listed = shown(top, "checkpoint list run");
    let row: Vec<&str> = listed.lines().nth(2).unwrap().split_whitespace().collect();
    assert!(
        matches!(row[..], ["step-2", "1", "4.0", "KiB", date, _, "s", "ago", "stored"] if date.ends_with('Z')),
        "{listed}"
    );
    assert_eq!(shown(top, "checkpoint prune run --keep 1 --dry-run"), "1 checkpoint would be deleted\n  step-1\n");
    assert_eq!(shown(top, "checkpoint prune run --keep 1"), "1 checkpoint deleted\n  step-1\n");
    shown(top, "checkpoint begin run/step-3");
    assert_eq!(value(top, "checkpoint discard run --dry-run"), json!({ "would_delete": ["run/step-3"] }));
    assert_eq!(value(top, "checkpoint discard run"), json!({ "deleted": ["run/step-3"] }));
}

#[test]
fn snapshot_delete_takes_several_names_or_all_of_one_directory() {
    let pando = Pando::up();
    let top = pando.mount();
    fs::create_dir(top.join("run")).unwrap();
    for snapshot in [". above", "run a", "run b", "run c", "run d"] {
        shown(top, &format!("snapshot create {snapshot}"));
    }
    fails(top, "snapshot delete run a absent b", "no snapshot absent");
    assert_eq!(value(top, "snapshot delete run c")["deleted"], "run/.snap/c");
    fails(top, "snapshot delete run", "<NAME>");
    fails(top, "snapshot delete run --end-schedules", "<NAME>");
    fails(top, "snapshot delete run d --all", "cannot be used with");
    assert_eq!(value(top, "snapshot delete run --all"), json!({ "snapshots": [{ "path": "run/.snap/d" }] }));
    shown(top, "snapshot schedule run --every 1h");
    shown(top, "trash keep run 1h");
    fails(top, "snapshot delete run --all", "--end-schedules");
    shown(top, "snapshot delete run --all --end-schedules");
    fs::remove_dir(top.join("run")).unwrap();
    let listed = shown(top, "snapshot list .");
    assert!(listed.contains("above") && listed.ends_with(" s ago\n"), "{listed}");
}

#[test]
fn messages_use_the_singular_for_one_file() {
    let pando = Pando::up();
    let top = pando.mount();
    fs::create_dir(top.join("a")).unwrap();
    fs::write(top.join("a/file"), "x").unwrap();
    shown(top, "snapshot create a old");
    fs::remove_file(top.join("a/file")).unwrap();
    fs::write(top.join("a/new"), "x").unwrap();
    for (line, words) in [
        ("warm a", "1 file read"),
        ("flush a", "1 file is in"),
        ("checkpoint verify a", "1 file is intact"),
        ("clone a b", "1 file, 1 directory"),
        ("snapshot restore a old", "1 file restored, 1 name removed"),
    ] {
        let message = shown(top, line);
        assert!(message.contains(words), "{line}: {message}");
    }
}

#[test]
fn warm_list_drops_blanks_that_are_not_in_a_name() {
    let pando = Pando::up();
    for (name, content) in [("a", "1"), ("b", "22"), ("b ", "4444"), ("list", "a  \r\n   \n\tb\nb \r\n")] {
        fs::write(pando.path(name), content).unwrap();
    }
    assert_eq!(value(pando.mount(), "warm . --list list"), json!({ "files": 3, "bytes": 7, "failed": 0 }));
    fs::write(pando.path("list"), b"\xff\xfea\0\n\0").unwrap();
    fails(pando.mount(), "warm . --list list", "save the list as UTF-8");
    fs::write(pando.path("list"), "a\rb\r").unwrap();
    fails(pando.mount(), "warm . --list list", "CR alone");
}

#[test]
fn progress_on_a_terminal_has_total_and_time_left() {
    let pando = Pando::up();
    File::create(pando.path("sparse")).unwrap().set_len(1 << 39).unwrap();
    let log = pando.folder().join("terminal");
    let mut terminal = Command::new("script");
    terminal.args(["-qfc", r#"exec "$PROGRAM" checkpoint verify mnt"#]).arg(&log).env("PROGRAM", binary());
    terminal.env("SHELL", "/bin/sh").current_dir(pando.folder()).stdin(Stdio::piped()).stdout(Stdio::null());
    let mut terminal = pando_tests::spawn::spawn(terminal, libc::SIGKILL).unwrap();
    wait_for("a total", DEADLINE / 2, || {
        fs::read_to_string(&log).ok().filter(|message| message.contains("of 512.0 GiB") && message.contains(" left"))
    });
    terminal.kill().unwrap();
    terminal.wait().unwrap();
}

#[test]
fn diff_into_a_closed_pipe_is_silent() {
    let pando = Pando::up();
    shown(pando.mount(), "snapshot create . old");
    fs::write(pando.path("new"), "x").unwrap();
    let (_, closed) = std::io::pipe().unwrap();
    let output = command(pando.mount(), "snapshot diff . old").stdout(closed).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{}", text(&output));
}
