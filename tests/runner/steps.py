"""Runs the steps of a plan: its stages in order, and the lanes of a stage side by side.

Invariants: a failure stops only the steps that depend on it. A step that fails yields a failed
outcome, also if its report names no failed test.
"""

import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from . import reports
from .reports import Outcome, Verdict

# sudo clears the environment, so these are passed on.
KEPT_FOR_ROOT = ("PANDO_", "PYTHON", "PIP_", "CARGO_", "DEBIAN_MIRROR", "CI")
OUTPUT_LINES_MAX = 60


@dataclass(frozen=True)
class Step:
    name: str
    command: Sequence[str]
    # The arguments of `./dev` that run it again.
    repeat: str
    # The names of the steps that must not have failed.
    after: Sequence[str] = ()
    variables: Mapping[str, str] = field(default_factory=dict)
    as_root: bool = False
    # The JUnit report that it writes. Without one, the step counts as one test.
    report: Path | None = None
    # A build or an installation counts only if it fails.
    is_test: bool = True


Lane = Sequence[Step]
Stage = Sequence[Lane]


class Run:
    """With `logs`, the output of each step goes to a file there, and otherwise to the terminal."""

    def __init__(self, logs: Path | None) -> None:
        self.logs = logs
        self.outcomes: list[Outcome] = []
        self._failed: set[str] = set()
        self._is_interrupted = False

    def execute(self, stages: Sequence[Stage]) -> None:
        for stage in stages:
            with ThreadPoolExecutor(max(len(stage), 1)) as pool:
                try:
                    list(pool.map(self._run_lane, stage))
                except KeyboardInterrupt:
                    # The terminal has told the running steps too; start no further ones.
                    self._is_interrupted = True
                    raise

    def _run_lane(self, lane: Lane) -> None:
        for step in lane:
            if self._is_interrupted:
                return
            if cause := self._failed.intersection(step.after):
                self._failed.add(step.name)
                _say(f"{step.name}: not run, because {min(cause)} failed")
            else:
                self._run_step(step)

    def _run_step(self, step: Step) -> None:
        begun = time.monotonic()
        log = self.logs / f"{step.name.replace(' ', '-')}.log" if self.logs else None
        status = _call(step, log)
        outcomes = _outcomes(step, status, log)
        self.outcomes += outcomes
        has_failed = any(outcome.verdict is Verdict.FAILED for outcome in outcomes)
        if has_failed:
            self._failed.add(step.name)
        if log:
            _say(
                f"{step.name}: {'FAILED' if has_failed else 'ok'}, {time.monotonic() - begun:.0f} s"
            )


def _say(text: str) -> None:
    sys.stderr.write(f"dev: {text}\n")


def _call(step: Step, log: Path | None) -> int:
    variables = {**os.environ, **step.variables}
    command = list(step.command)
    if step.as_root and os.geteuid() != 0:
        kept = [name for name in variables if name.startswith(KEPT_FOR_ROOT)]
        command = ["sudo", f"--preserve-env={','.join(kept)}", *command]
    try:
        if not log:
            return subprocess.call(command, env=variables)
        with log.open("wb") as file:
            nothing = subprocess.DEVNULL
            return subprocess.call(command, env=variables, stdin=nothing, stdout=file, stderr=file)
    except OSError as error:
        _say(f"{step.name}: cannot start {command[0]}: {error.strerror}")
        return 127


def _outcomes(step: Step, status: int, log: Path | None) -> list[Outcome]:
    outcomes = list(reports.read(step.report)) if step.report and step.report.exists() else []
    repeat = f"./dev {step.repeat}"
    # Both runners exit with these codes if tests have failed, and with others if they broke off.
    is_explained = status in (1, 100) and any(o.verdict is not Verdict.PASSED for o in outcomes)
    if status != 0 and not is_explained:
        lines = log.read_text(errors="replace").splitlines() if log else []
        detail = "\n".join([*lines[-OUTPUT_LINES_MAX:], f"exit status {status}"])
        outcomes.append(Outcome(step.name, Verdict.FAILED, repeat, detail))
    elif step.is_test and not step.report:
        outcomes.append(Outcome(step.name, Verdict.PASSED, repeat))
    return outcomes


def summary(outcomes: Sequence[Outcome]) -> str:
    """The output of each failure, then what was skipped and what failed, and last the counts."""
    failed = [outcome for outcome in outcomes if outcome.verdict is Verdict.FAILED]
    skipped = [outcome for outcome in outcomes if outcome.verdict is Verdict.SKIPPED]
    lines = []
    for outcome in failed:
        lines += [f"--- {outcome.name}", outcome.detail.strip(), ""]
    for outcome in skipped:
        lines.append(f"skipped: {outcome.name}: {outcome.detail}")
    for outcome in failed:
        lines += [f"FAILED: {outcome.name}", f"    {outcome.repeat}"]
    passed = len(outcomes) - len(failed) - len(skipped)
    lines.append(f"{passed} passed, {len(failed)} failed, {len(skipped)} skipped")
    return "\n".join(lines)
