"""Kills the servers during their first start on stored data, and during `pando cluster upgrade`.

Each kill on a copy of the data comes later in its step than the one before, so the step is cut
short at several points before it ends once. The moments are shares of the shortest time that the
step has taken, so they are spread over the step on any machine.
"""

import subprocess
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random

from harness.waiting import WAIT_SECONDS

from .deployment import Deployment
from .jobs import require, say
from .program import Program
from .records import kinds
from .records.sets import AFTER
from .stored import StoredData

START_KILLS = 10
UPGRADE_KILLS = 4
POLL_SECONDS = 0.002


def run(path: str, folder: str, seed: str) -> None:
    random = Random(seed)
    killer = Killer(StoredData(Path(folder)), Program(path))
    # A start opens its files first and then waits for an election, so early moments are denser.
    start_shares = [share**2 for share in one_in_each_part(random, START_KILLS)]
    # An upgrade first starts the verb and asks the nodes, so late moments are denser.
    upgrade_shares = [share**0.5 for share in one_in_each_part(random, UPGRADE_KILLS)]
    killer.run(start_shares, upgrade_shares)
    say(killer.summary())


def one_in_each_part(random: Random, parts: int) -> list[float]:
    return [(part + random.random()) / parts for part in range(parts)]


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
    for session in deployment.ask_until_answered("session list"):
        # It fails if the session has just expired.
        deployment.program.attempt("session", "evict", session["session"], *deployment.meta)


class Killer:
    def __init__(self, data: StoredData, program: Program) -> None:
        """The first copy measures both steps, and is killed at the answer of its upgrade."""
        self._data = data
        self._program = program
        self._start_seconds = self._upgrade_seconds = float(WAIT_SECONDS)
        self._outcomes: Counter[str] = Counter()
        deployment = data.unpack(program)
        require(self._start(deployment, 1), "the servers do not start")
        deployment.wait_healthy()
        nodes = deployment.ask_until_answered("status")["nodes"]
        self._highest_level: int = min(node["level_max"] for node in nodes)
        require(self._upgrade_and_kill(deployment, 1), "the upgrade does not end")
        self._restart(deployment, acknowledged=True)
        deployment.fsck()
        deployment.kill()

    def run(self, start_shares: list[float], upgrade_shares: list[float]) -> None:
        deployment = self._data.unpack(self._program)
        for share in start_shares:
            has_ended = self._start(deployment, share)
            deployment.kill()
            self._outcomes["after the start" if has_ended else "in the start"] += 1
        deployment.launch()
        deployment.wait_ready()
        deployment.wait_healthy()
        for share in upgrade_shares:
            acknowledged = self._upgrade_and_kill(deployment, share)
            if self._restart(deployment, acknowledged):
                break
        self._require_whole(deployment)

    def _restart(self, deployment: Deployment, acknowledged: bool) -> bool:
        """Starts the servers after a kill in the upgrade. Says whether the level is raised."""
        deployment.launch()
        deployment.wait_ready()
        deployment.wait_healthy()
        is_raised = deployment.level() == self._highest_level
        require(is_raised or not acknowledged, "an acknowledged upgrade is lost")
        if acknowledged:
            self._outcomes["at the upgrade's answer"] += 1
        else:
            self._outcomes[f"in the upgrade {'after' if is_raised else 'before'} the raise"] += 1
        return is_raised

    def _require_whole(self, deployment: Deployment) -> None:
        if self._data.facts and self._data.is_cluster:
            evict_all_sessions(deployment)
        self._data.mount(deployment)
        deployment.upgrade()
        self._data.compare(deployment.point)
        if self._data.facts:
            kinds.check_unchanged(deployment, self._data.facts)
            kinds.resume_work(deployment)
            kinds.use(deployment, self._data.facts, AFTER)
            kinds.check_work_finished(deployment)
        deployment.fsck()
        deployment.kill()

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
        kinds = ", ".join(f"{count} {kind}" for kind, count in sorted(self._outcomes.items()))
        return (
            f"whole after {self._outcomes.total()} kills: {kinds}; a start takes "
            f"{self._start_seconds * 1000:.0f} ms, an upgrade {self._upgrade_seconds * 1000:.0f} ms"
        )
