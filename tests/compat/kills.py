"""Kills the servers during their first start on stored data, and during `pando cluster upgrade`.

A round begins with a new copy of the data and has one kill of each kind. Its moments are shares of
the time that the step takes undisturbed, so they are spread over the step on any machine.
"""

import subprocess
import time
from collections import Counter
from pathlib import Path
from random import Random

from soak.waiting import TIMEOUT_SECONDS

from .deployment import Deployment
from .jobs import require, say
from .program import Program
from .stored import StoredData

ROUNDS = 10
POLL_SECONDS = 0.002
# A node also works after it has answered: it replays its log, or rewrites its FORMAT file.
OVERRUN = 1.3


def plan(seed: str) -> list[str]:
    """The two shares of each round, as `START,UPGRADE`. Each tenth of a step gets one kill."""
    random = Random(seed)
    starts, upgrades = (
        [(part + random.random()) / ROUNDS for part in random.sample(range(ROUNDS), ROUNDS)]
        for _ in range(2)
    )
    return [f"{start:.3f},{upgrade:.3f}" for start, upgrade in zip(starts, upgrades, strict=True)]


def run(path: str, folder: str, *rounds: str) -> None:
    data, program = StoredData(Path(folder)), Program(path)
    start_seconds, upgrade_seconds = measure(data.unpack(program))
    outcomes: Counter[str] = Counter()
    for shares in rounds:
        start_share, upgrade_share = (OVERRUN * float(share) for share in shares.split(","))
        deployment = data.unpack(program)
        outcomes[kill_during_start(deployment, start_share * start_seconds)] += 1
        outcomes[kill_during_upgrade(deployment, data, upgrade_share * upgrade_seconds)] += 1
        deployment.upgrade()
        data.compare(deployment.point)
        deployment.fsck()
        deployment.kill()
    say(
        f"whole after {outcomes.total()} kills in a start of {start_seconds * 1000:.0f} ms and an "
        f"upgrade of {upgrade_seconds * 1000:.0f} ms: "
        + ", ".join(f"{count} {outcome}" for outcome, count in sorted(outcomes.items()))
    )


def is_ready(deployment: Deployment) -> bool:
    return all(server.is_ready() for server in deployment.servers.values())


def measure(deployment: Deployment) -> tuple[float, float]:
    """The seconds of an undisturbed first start, and of an upgrade."""
    begun = time.monotonic()
    deployment.launch()
    while not is_ready(deployment):
        require(time.monotonic() < begun + TIMEOUT_SECONDS, "the servers do not start")
        time.sleep(POLL_SECONDS)
    start_seconds = time.monotonic() - begun
    deployment.wait_healthy()
    begun = time.monotonic()
    deployment.program.run("cluster", "upgrade", *deployment.meta)
    upgrade_seconds = time.monotonic() - begun
    deployment.kill()
    return start_seconds, upgrade_seconds


def kill_during_start(deployment: Deployment, seconds: float) -> str:
    deployment.launch()
    time.sleep(seconds)
    outcome = "after the start" if is_ready(deployment) else "in the start"
    deployment.kill()
    return outcome


def kill_during_upgrade(deployment: Deployment, data: StoredData, seconds: float) -> str:
    """Starts the servers before the kill, and the servers and a mount after it."""
    deployment.launch()
    deployment.wait_ready()
    deployment.wait_healthy()
    before = deployment.level()
    command = deployment.program.command("cluster", "upgrade", *deployment.meta)
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as verb:
        time.sleep(seconds)
        deployment.kill()
        verb.kill()
    data.start(deployment)
    deployment.wait_healthy()
    if verb.returncode == 0:
        previous, level = deployment.upgrade()
        require(previous == level, f"an acknowledged upgrade to level {level} is lost")
        return "after the upgrade"
    return f"in the upgrade ({'not ' if deployment.level() == before else ''}raised)"
