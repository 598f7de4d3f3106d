"""Makes calls through the mounts and verbs, and keeps the model in step with their outcomes.

Not here: which calls are made (`steps.py`), and what they must do (`model.py`).
Invariant: the model follows from the outcome of a call. It takes from the file system only a choice
that the manual leaves open.
"""

import errno
import json
import os
import re
import shutil
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

from harness.program import HangError, Program
from harness.waiting import WAIT_SECONDS, HarnessError, NotYetError, expect, retry

from . import oracle
from .model import FIXED, TENANTS, Directory, File, Nodes, Settings, Tree, tenant_of
from .oracle import OK, Prediction

# Without faults, a shard finds a removed tree at its next scan at the latest, after 15 seconds.
QUIET_WAIT_SECONDS = 25
# After this time, `pando gc` frees deleted files, which a new leader finds only after a minute.
BACKGROUND_SECONDS = 1
# A comparison reads the files that have changed, and this share of the others.
REREAD_SHARE = 0.1
# The refusals of verbs, by the error of the call that they stand for. The first match counts.
REFUSALS = {
    "ENOTEMPTY": re.compile(r"has snapshots|has a snapshot"),
    "EBUSY": re.compile(r"root of (a|the) tenant"),
    "EDQUOT": re.compile(r"quota exceeded|exceed a quota|quota .*is full|EDQUOT", re.IGNORECASE),
}
INTERRUPTED = "interrupted"
# The names of the temporary directories and snapshots of clones and restores.
TEMPORARY = ".clone-"
BEFORE_RESTORE = "before-restore-"


@dataclass(frozen=True)
class View:
    """A mount, which shows the whole file system or one tenant."""

    point: Path
    tenant: str | None = None

    def __str__(self) -> str:
        return self.tenant or "admin"

    def __truediv__(self, path: str) -> Path:
        if self.tenant:
            path = path.removeprefix(TENANTS[self.tenant]).lstrip("/")
        return self.point / path


def outcome_of(call: Callable[..., object], *arguments: object, **keywords: object) -> str:
    """OK, or the name of the error of a system call."""
    try:
        call(*arguments, **keywords)
    except OSError as error:
        return errno.errorcode.get(error.errno or 0, str(error))
    return OK


class Driver:
    def __init__(
        self, program: Program, admin: Path, random: Random, log: Path, *, has_faults: bool
    ) -> None:
        self.program = program
        self.admin = View(admin)
        self.views = [self.admin]
        self.random = random
        self.has_faults = has_faults
        self.tree = Tree({path: Directory() for path in FIXED})
        # The last settings of each directory, by its inode. They outlast the directory.
        self.last_settings: dict[int, Settings] = {}
        # How often each kind of call had each outcome.
        self.outcomes: Counter[str] = Counter()
        self.last_output = ""
        self._log = log
        self._compared: dict[str, File] = {}

    def log(self, text: str) -> None:
        with self._log.open("a") as log:
            print(time.strftime("%T", time.gmtime()), text, file=log)

    def wait(self, goal: str, attempt: Callable[[], Any]) -> Any:
        return retry(goal, attempt, WAIT_SECONDS if self.has_faults else QUIET_WAIT_SECONDS)

    def views_of(self, *paths: str) -> list[View]:
        """The mounts that show all the paths."""
        tenants = {tenant_of(path) for path in paths}
        return [view for view in self.views if not view.tenant or {view.tenant} == tenants]

    def view(self, *paths: str) -> View:
        """One of these mounts, mostly the tenant's."""
        views = self.views_of(*paths)
        return self.random.choice([*views, views[-1]])

    def verb(self, *words: object) -> str:
        """Runs a verb once, and returns OK, the error of a refusal, INTERRUPTED or a message."""
        try:
            done = self.program.attempt(*words, "--json")
        except HangError:
            if self.has_faults:
                return INTERRUPTED
            raise
        self.last_output = done.stdout
        if done.returncode == 0:
            return OK
        message = done.stderr.strip() or done.stdout.strip()
        self.log(f"    {words[0]}: {message}")
        if done.returncode != 1:
            return f"exit code {done.returncode}: {message}"
        # An incomplete restore has changed files, so it was not refused.
        if "is incomplete" not in message:
            for error, pattern in REFUSALS.items():
                if pattern.search(message):
                    return error
        return INTERRUPTED if self.has_faults else message

    def ask(self, *words: object) -> Any:
        """The JSON of a verb that must succeed, and that can be repeated."""

        def attempt() -> Any:
            outcome = self.verb(*words)
            call = f"pando {' '.join(map(str, words))}"
            expect(outcome != INTERRUPTED, f"{call} fails; see {self._log.name}")
            oracle.check_outcome(call, outcome, Prediction(self.tree))
            return json.loads(self.last_output)

        return self.wait("an answer", attempt)

    def record(self, call: str, outcome: str) -> None:
        self.log(f"  {call}: {outcome}")
        self.outcomes[f"{call.split()[0]} {outcome}"] += 1

    def perform(
        self, call: str, action: Callable[[], str], prediction: Prediction, *, atomic: bool = True
    ) -> bool:
        """Repeats an action while faults interrupt it, and says whether it has succeeded."""

        def attempt() -> str:
            outcome = action()
            self.record(call, outcome)
            if outcome != INTERRUPTED:
                return outcome
            if self._has_taken_effect(prediction, atomic=atomic):
                return OK
            raise NotYetError(f"it fails each time; see {self._log.name}")

        outcome = self.wait(call, attempt)
        try:
            oracle.check_outcome(call, outcome, prediction)
        except HarnessError as error:
            changed = oracle.differences(oracle.scan_tops(self.admin.point), self.tree.nodes)
            shown = changed[: oracle.DIFFERENCES_SHOWN]
            raise HarnessError(f"{error}; compared with the tree before: {shown}") from None
        return bool(outcome == OK)

    def change(self, call: str, action: Callable[[], str], prediction: Prediction) -> bool:
        """Performs an action whose result the model knows exactly."""
        if not self.perform(call, action, prediction):
            return False
        self.accept(prediction.after)
        return True

    def accept(self, after: Tree) -> None:
        oracle.check_limits(self.tree, after)
        self.tree = after

    def _has_taken_effect(self, prediction: Prediction, *, atomic: bool) -> bool:
        """Checks what an interrupted verb has left: all, nothing, or of a restore any part."""
        self.remove_leftovers()
        found = oracle.scan_tops(self.admin.point)
        states = [self.tree.nodes]
        if not prediction.must_fail:
            after = prediction.after.nodes
            if oracle.differences(found, *states) and not oracle.differences(found, after):
                return True
            if not atomic:
                # Under a full quota, a restore removes the changed files before it copies them.
                stable = {
                    path: node for path, node in after.items() if self.tree.nodes.get(path) == node
                }
                states += [after, stable]
        oracle.check_content("after an interruption, the tree", found, *states)
        return False

    def remove_leftovers(self) -> None:
        """Removes the directories and snapshots that an interrupted clone or restore may leave."""
        known = {snapshot.name for _, snapshot in self.tree.snapshots()}
        directories = list(Tree(oracle.scan_tops(self.admin.point)).directories)
        # The parents come first, because a directory also lists the snapshots of its ancestors.
        for path in directories:
            for name in set(os.listdir(self.admin / path / ".snap")) - known:
                if name.startswith((TEMPORARY, BEFORE_RESTORE)):
                    outcome_of(os.rmdir, self.admin / path / ".snap" / name)
        for path in directories:
            if path.rpartition("/")[2].startswith(TEMPORARY):
                shutil.rmtree(self.admin / path)

    def configure(self, path: str, settings: Settings) -> None:
        directory = self.tree.directories[path]
        old = directory.settings
        self.log(f"  set {path} with {self.tree.usage(path)} to {settings}")
        # A mount may create as many inodes as its delegation has reserved, until it is recalled.
        if settings.inodes_max not in (None, old.inodes_max):
            oracle.recall_delegations(self.admin / path)
        if settings.weight != old.weight:
            self.ask("qos", "set", self.admin / path, "--weight", _or_none(settings.weight))
        if settings.has_quota:
            limits = f"--bytes={_or_none(settings.bytes_max)}"
            inodes = f"--inodes={_or_none(settings.inodes_max)}"
            self.ask("quota", "set", self.admin / path, limits, inodes)
        elif old.has_quota:
            self.ask("quota", "clear", self.admin / path)
        self.tree = self.tree.with_settings(path, settings)
        self.last_settings[directory.inode] = settings

    def read_settings(self) -> dict[str, Settings]:
        quotas = self.ask("quota", "list", self.admin.point)
        policies = self.ask("qos", "list", self.admin.point)
        return oracle.read_settings(self.admin.point, quotas, policies)

    def scan(self) -> Nodes:
        """Reads each tenant through a random mount, so that some delegations survive the step."""
        trusted = {
            path: file
            for path, file in self.tree.files.items()
            if self._compared.get(path) is file and self.random.random() > REREAD_SHARE
        }
        self._compared = self.tree.files
        nodes: dict[str, File | Directory] = {}
        for top in FIXED:
            nodes |= oracle.scan(self.view(top) / top, top, trusted, skipped=FIXED)
        return nodes

    def compare(self) -> None:
        """Names and bytes must be right at once, and usage when the servers have caught up."""
        oracle.check_nodes("the tree", self.scan(), self.tree.nodes)
        self.settle()

    def settle(self) -> None:
        """Waits until the servers have counted new projects, and freed what was removed."""
        begun = time.monotonic()

        def attempt() -> None:
            if self.has_faults and time.monotonic() - begun > BACKGROUND_SECONDS:
                self.ask("gc", self.admin.point)
            oracle.expect_usage(self.admin.point, self.tree)
            oracle.expect_link_counts(self.admin.point, self.tree)

        self.wait("the usage", attempt)

    def compare_settings(self) -> None:
        oracle.check_settings(self.read_settings(), self.tree)

    def compare_snapshot_names(self) -> None:
        self.wait(
            "the snapshots", lambda: oracle.expect_snapshot_names(self.admin.point, self.tree)
        )


def _or_none(limit: int | None) -> str:
    return "none" if limit is None else str(limit)
