"""Kills the servers during their first start on stored data, and during `pando cluster upgrade`.

A round begins with a new copy of the data and has one kill of each kind. Its moments are shares of
the shortest time that the step has taken, so they are spread over the step on any machine.
"""

import subprocess
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random

from harness.program import Program
from harness.waiting import WAIT_SECONDS

from .deployment import Deployment
from .jobs import require, say
from .records import kinds
from .records.sets import AFTER
from .stored import StoredData

ROUNDS = 10
POLL_SECONDS = 0.001


def plan(seed: str) -> list[str]:
    """The two shares of each round, as `START,UPGRADE`."""
    random = Random(seed)

    def one_in_each_part() -> list[float]:
        return [(part + random.random()) / ROUNDS for part in random.sample(range(ROUNDS), ROUNDS)]

    # A start opens its files first and then waits for an election, so early moments are denser.
    pairs = zip(one_in_each_part(), one_in_each_part(), strict=True)
    return [f"{start**2:.4f},{upgrade:.4f}" for start, upgrade in pairs]


def run(path: str, folder: str, *rounds: str) -> None:
    killer = Killer(StoredData(Path(folder)), Program(path))
    for shares in rounds:
        killer.run_round(*map(float, shares.split(",")), uses_records=shares == rounds[-1])
    say(killer.summary())


def seconds_until(ended: Callable[[], bool], limit_seconds: float) -> float | None:
    """The time until a step has ended. None if it has not ended at the limit."""
    begun = time.monotonic()
    while not ended():
        if time.monotonic() - begun >= limit_seconds:
            return None
        time.sleep(POLL_SECONDS)
    return time.monotonic() - begun


def evict_all_sessions(deployment: Deployment) -> None:
    """A purge waits for the dead mounts. The job without kills lets their sessions expire."""
    deployment.wait_healthy()
    for session in deployment.ask_until_answered("session list"):
        # It fails if the session has just expired.
        deployment.program.attempt("session", "evict", session["session"], *deployment.meta)


class Killer:
    def __init__(self, data: StoredData, program: Program) -> None:
        self._data, self._program = data, program
        self._start_seconds = self._upgrade_seconds = float(WAIT_SECONDS)
        self._outcomes: Counter[str] = Counter()
        deployment = data.unpack(program)
        require(self._start(deployment, 1), "the servers do not start")
        deployment.wait_healthy()
        require(self._upgrade_and_kill(deployment, 1), "the upgrade does not end")

    def run_round(self, start_share: float, upgrade_share: float, *, uses_records: bool) -> None:
        # A start that ends before its kill shortens the estimate, and is repeated on a new copy.
        while self._start(deployment := self._data.unpack(self._program), start_share):
            deployment.kill()
        deployment.kill()
        self._outcomes["in the start"] += 1

        deployment.launch()
        deployment.wait_ready()
        deployment.wait_healthy()
        first_level = deployment.level()
        acknowledged = self._upgrade_and_kill(deployment, upgrade_share)

        deployment.launch()
        deployment.wait_ready()
        if uses_records and self._data.facts and self._data.is_cluster:
            evict_all_sessions(deployment)
        self._data.mount(deployment)
        previous, level = deployment.upgrade()
        require(previous == level or not acknowledged, "an acknowledged upgrade is lost")
        raised = "before it raised the level" if previous == first_level else "after it raised it"
        self._outcomes[
            "at the upgrade's answer" if acknowledged else f"in the upgrade {raised}"
        ] += 1
        self._data.compare(deployment.point)
        if self._data.facts:
            kinds.check_unchanged(deployment, self._data.facts)
            if uses_records:
                self._use_records(deployment)
        deployment.fsck()
        deployment.kill()

    def _use_records(self, deployment: Deployment) -> None:
        kinds.resume_work(deployment)
        kinds.use(deployment, self._data.facts, AFTER)
        kinds.check_work_finished(deployment)

    def _start(self, deployment: Deployment, share: float) -> bool:
        """Lets a start run for a share of its time, and says whether it has ended."""
        deployment.launch()
        servers = deployment.servers.values()
        limit = share * self._start_seconds
        seconds = seconds_until(lambda: all(server.is_ready() for server in servers), limit)
        self._start_seconds = min(self._start_seconds, seconds or self._start_seconds)
        return seconds is not None

    def _upgrade_and_kill(self, deployment: Deployment, share: float) -> bool:
        """Kills after a share of the upgrade's time, or at its answer. Says if it was answered."""
        command = self._program.command("cluster", "upgrade", *deployment.meta)
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as verb:
            seconds = seconds_until(lambda: verb.poll() is not None, share * self._upgrade_seconds)
            deployment.kill()
            verb.kill()
            output = verb.communicate()[0].decode()
        if seconds is not None:
            require(verb.returncode == 0, f"`pando cluster upgrade`: {output}")
            self._upgrade_seconds = min(self._upgrade_seconds, seconds)
        return verb.returncode == 0

    def summary(self) -> str:
        counts = ", ".join(f"{count} {kind}" for kind, count in sorted(self._outcomes.items()))
        return (
            f"whole after {self._outcomes.total()} kills: {counts}; a start takes "
            f"{self._start_seconds * 1000:.0f} ms, an upgrade {self._upgrade_seconds * 1000:.0f} ms"
        )
