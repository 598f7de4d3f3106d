"""The runner finds the tests that people name, and never lets a failure or a skip pass unseen."""

import os
import re
import shutil
import subprocess
import sys

import pytest
from harness.suites import SUITES

from package.shell import CHECKOUT
from runner import needs, plans, reports, search, steps
from runner.progress import Progress
from runner.reports import Verdict
from runner.steps import Run, Step, summary


@pytest.fixture(autouse=True)
def machine_that_can_mount(monkeypatch):
    monkeypatch.setattr(needs, "can_be_root", lambda: True)
    monkeypatch.setattr(needs, "MOUNTS", (needs.root,))
    monkeypatch.setenv("CARGO_TARGET_DIR", "/target")


def names(*patterns, suite=None):
    return [test.name for test in plans.find(patterns, suite)]


def commands_of(pattern, folder):
    plan = plans.chosen(plans.find([pattern], None), folder, capture=True)
    return "\n".join(" ".join(step.command) for step in plan[0])


def report(folder, inner, group="pando-tests::e2e", name="memory::saves"):
    path = folder / "report.xml"
    case = f'<testcase classname="{group}" name="{name}">{inner}</testcase>'
    path.write_text(f"<testsuites><testsuite>{case}</testsuite></testsuites>")
    return path


def exits(name, status, **more):
    return Step(name, [sys.executable, "-c", f"print('said'); exit({status})"], name, **more)


def run(folder, *lanes):
    started = Run(lanes, folder)
    started.execute()
    return started.outcomes


def test_search_finds_every_rust_test_of_the_workspace():
    marks = re.compile(r"^ *#\[(?:tokio::)?test\b", re.M)
    files = [file for file in CHECKOUT.glob("*/**/*.rs") if "target" not in file.parts]
    assert len(list(search.rust_tests())) == sum(len(marks.findall(f.read_text())) for f in files)


@pytest.mark.parametrize(
    "pattern",
    [
        "workspace_is_tidy",
        "tests/tidy/main.rs",
        "tidy::workspace_is",
        "tidy::main::tests::workspace_is_tidy",
    ],
)
def test_filter_may_be_a_name_a_file_or_a_path_of_modules(pattern):
    assert names(pattern) == ["tests/tidy/main.rs::workspace_is_tidy"]


def test_path_may_be_given_as_the_shell_completes_it(monkeypatch):
    monkeypatch.chdir(CHECKOUT / "lib")
    for word in ("./engine/src/", "../lib/engine/src", f"{CHECKOUT}/lib/engine/src"):
        assert search.from_checkout(word) == "lib/engine/src"
    assert search.from_checkout("/memory.rs") == "/memory.rs"


def test_filter_finds_both_languages_and_a_suite_narrows_it():
    assert {name.partition("::")[0][-3:] for name in names("quota")} == {".rs", ".py"}
    assert all(name.startswith("tests/sim/") for name in names("quota", suite="sim"))
    assert names("no such test") == []


def test_unit_tests_build_no_program_and_python_tests_no_rust_tests(tmp_path, monkeypatch):
    monkeypatch.delenv("PANDO_BIN", raising=False)
    engine = commands_of("lib/engine/src", tmp_path)
    assert "--package=pando-engine" in engine and "--lib" in engine
    assert "--bin=" not in engine and "--test=" not in engine and "setup" not in engine
    gateway = commands_of("tests/integrations/gateway/test_races.py", tmp_path)
    assert "--bin=pando" in gateway
    assert "nextest" not in gateway and "pando-python" not in gateway and "torch" not in gateway


def steps_of(*chosen):
    return [step for plan in chosen for lane in plan for step in lane]


def simulation_of(plan):
    (step,) = (step for step in steps_of(plan) if step.name == "sim")
    return step


def test_ci_has_every_seed_once(tmp_path):
    further = simulation_of(plans.integrations(tmp_path))
    assert simulation_of(plans.core(tmp_path)).variables["PANDO_SEED_RANGE"] == "1-2"
    assert further.variables["PANDO_SEED_RANGE"] == "3-120"
    text = "".join(file.read_text() for file in CHECKOUT.glob("tests/sim/**/*.rs"))
    counts = re.findall(r"(?<!fn )run_seeds\([^;]*?(\w+)\);", text)
    selected = further.command[further.command.index("-E") + 1].partition("::)(")[2].split("|")
    assert len(selected) == sum(int(count) > 2 for count in counts)


def test_ci_has_every_test_once(tmp_path):
    both = steps_of(plans.core(tmp_path), plans.integrations(tmp_path))
    # The two plans divide the seeds of the simulation.
    both.remove(simulation_of(plans.integrations(tmp_path)))
    filters = [step.command[step.command.index("-E") + 1] for step in both if "-E" in step.command]
    # tidy runs as a linter.
    binaries = ["pando-tidy::tidy", *re.findall(r"binary_id\(=(.*?)\)", " ".join(filters))]
    assert sorted(binaries) == sorted({test.target.binary_id for test in search.rust_tests()})
    on_request = {
        *("guests", "insight-score", "kernels", "kubernetes", "package-install"),
        *("python-workers", "s3-clients", "s3-tests", "upgrade"),
    }
    known = {*SUITES, *plans.SCRIPTS, *plans.RUST_SUITES, *plans.LINTERS}
    assert sorted(step.name for step in both if step.is_test) == sorted(known - on_request)
    words = [word for step in both for word in step.command]
    assert words.count("--without-kills") == words.count("--only-kills") == 1


@pytest.mark.parametrize("failing", ["nothing", "test", "test integrations"])
def test_ci_runs_both_commands_strictly_and_fails_with_either(tmp_path, failing):
    shutil.copytree(CHECKOUT / ".ci", tmp_path / ".ci")
    (tmp_path / "dev").write_text(f'#!/bin/sh\necho "$CI $*"\n[ "$*" != "{failing}" ]\n')
    (tmp_path / "dev").chmod(0o755)
    env = {"PATH": os.environ["PATH"]}
    done = subprocess.run(
        [tmp_path / ".ci/run"], env=env, capture_output=True, text=True, check=False
    )
    assert done.stdout.splitlines() == ["true test", "true test integrations"]
    assert (done.returncode == 0) == (failing == "nothing")


def test_core_builds_once_and_installs_nothing_of_the_integrations(tmp_path):
    core = steps_of(plans.core(tmp_path))
    (build,) = (step for step in core if {"cargo", "build-tests"}.intersection(step.command))
    assert "--test=cli" in build.command, "this target makes cargo build the program"
    words = {word for step in core for word in step.command}
    assert not words & {"alerts", "dashboard", "slurm", "torch"}


def test_checks_of_text_wait_for_no_other_step(tmp_path):
    first = plans.core(tmp_path)[0][:3]
    assert {step.name for step in first if not step.after} == {"fmt", "tidy", "wording"}


@pytest.mark.parametrize("make", [plans.check, plans.core, plans.integrations])
def test_no_lanes_wait_for_each_other(tmp_path, make):
    lanes = [list(lane) for lane in make(tmp_path)]
    while waiting := {step.name for step in steps_of(lanes)}:
        ready = [lane for lane in lanes if lane and not waiting.intersection(lane[0].after)]
        assert ready, waiting
        ready[0].pop(0)


def test_nothing_is_installed_for_suites_that_lack_root(tmp_path, monkeypatch):
    monkeypatch.setattr(needs, "can_be_root", lambda: False)
    planned = steps_of(plans.integrations(tmp_path))
    installed = {word for step in planned if not step.is_test for word in step.command}
    assert installed & set(SUITES) == {"package"}
    assert {step.name: steps.lack(step) for step in planned}["torch"] == "needs root"


def test_step_that_cannot_run_is_a_skip_and_in_ci_a_failure(tmp_path, monkeypatch):
    lane = [exits("deny", 0, needs=[lambda: None, lambda: "needs a tool"])]
    monkeypatch.setenv("CI", "")
    assert summary(run(tmp_path, lane)).splitlines() == [
        *("1 skipped: needs a tool", "    deny", "0 passed, 0 failed, 1 skipped")
    ]
    monkeypatch.setenv("CI", "true")
    assert summary(run(tmp_path, lane)).endswith("0 passed, 1 failed, 0 skipped")


def test_step_waits_for_a_step_of_another_lane(tmp_path):
    build = Step("build", ["sh", "-c", "sleep 0.2; exit 1"], "build")
    outcomes = run(tmp_path, [exits("tests", 0, after=["build"])], [build])
    assert [outcome.name for outcome in outcomes] == ["build"]


def test_failure_and_progress_are_shown_while_the_step_runs(tmp_path, monkeypatch):
    said = tmp_path / "said"
    monkeypatch.setattr(steps, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(steps, "PROGRESS_SECONDS", 0)
    script = f"echo 'FAIL [1.0s] (1/9) a'; until grep -q 'FAILED: a' {said}; do sleep 0.01; done"
    with said.open("w", buffering=1) as file, monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", file)
        run(tmp_path, [Step("suite", ["timeout", "60", "sh", "-c", script], "suite")])
    assert re.search(r"1 of 9 tests.*suite: ok, \d+ s, \d+ s of CPU", said.read_text(), re.S)


def test_skipped_test_is_not_shown_as_a_failure(tmp_path):
    log = tmp_path / "log"
    progress = Progress(log)
    begun = "  FAIL [  0.1s] ( 1/20) e2e broken\n  FAIL [  0.1s] ( 2/20) e2e skipped\n"
    log.write_text(begun)
    assert progress.new_failures() == []
    log.write_text(f"{begun}    SKIPPED: this test needs root\n  PASS [  0.1s] ( 3/20) e2e good\n")
    assert progress.new_failures() == ["e2e broken"]
    assert progress.new_failures() == []


@pytest.mark.parametrize(
    "inner",
    [
        "<failure/><system-err>panicked:\nSKIPPED: this test needs root\n</system-err>",
        '<skipped message="needs root"/>',
    ],
)
def test_missing_precondition_is_a_skip_and_in_ci_a_failure(tmp_path, monkeypatch, inner):
    monkeypatch.setenv("CI", "")
    (outcome,) = reports.read(report(tmp_path, inner))
    assert (outcome.verdict, outcome.detail) == (Verdict.SKIPPED, "needs root")
    monkeypatch.setenv("CI", "true")
    (outcome,) = reports.read(report(tmp_path, inner))
    assert outcome.verdict is Verdict.FAILED


@pytest.mark.parametrize(
    ("group", "name"),
    [
        ("pando-tidy::tidy", "files::sizes_are_counted"),
        ("pando-rpc", "time_scale::tests::scale_is_a_number_that_keeps_sessions_longer"),
        ("tests.runner.test_runner", "test_command_of_a_failure_finds_that_test[a-b]"),
    ],
)
def test_command_of_a_failure_finds_that_test(tmp_path, group, name):
    (outcome,) = reports.read(report(tmp_path, "<failure>why</failure>", group, name))
    assert (outcome.verdict, outcome.detail) == (Verdict.FAILED, "why")
    (found,) = names(outcome.repeat.removeprefix("./dev test "))
    assert name.partition("[")[0].rpartition("::")[2] in found


def test_failure_stops_only_the_steps_that_depend_on_it(tmp_path):
    lane = [exits("first", 3), exits("needs", 0, after=["first"]), exits("other", 0)]
    outcomes = run(tmp_path, lane)
    assert [(o.name, o.verdict.value) for o in outcomes] == [
        ("first", "failed"),
        ("other", "passed"),
    ]
    assert summary(outcomes).splitlines() == [
        *("--- first", "said", "exit status 3", ""),
        *("FAILED: first", "    ./dev first", "1 passed, 1 failed, 0 skipped"),
    ]


@pytest.mark.parametrize(("inner", "status"), [("", 1), ('<skipped message="x"/>', 2)])
def test_runner_that_breaks_off_fails_whatever_its_report_says(tmp_path, inner, status):
    outcomes = run(tmp_path, [exits("suite", status, report=report(tmp_path, inner))])
    assert (outcomes[-1].name, outcomes[-1].verdict) == ("suite", Verdict.FAILED)
