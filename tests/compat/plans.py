"""The jobs of each command."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from . import kills, offline, opening, rolling, store
from .deployment import FIRST_RELEASE
from .jobs import Job, require, say
from .program import Program
from .stored import ARCHIVE, CLUSTER_FOLDER

HERE = Path(__file__).resolve().parent
# The rounds of three nodes mostly wait for elections, so several jobs share them.
CLUSTER_KILL_JOBS = 3


def releases() -> list[str]:
    return sorted(path.name for path in HERE.glob("[0-9]*"))


def check(program: Program, versions: list[str], seed: int) -> list[Job]:
    jobs = []
    for version in versions:
        one, three = HERE / version, HERE / version / CLUSTER_FOLDER
        # The folder of the coming release has only the lists.
        if not any((one / name).exists() for name in ("VERSION", ARCHIVE)):
            continue
        jobs.append(Job(f"{version} three nodes", opening.three_nodes, [program.path, str(three)]))
        # A program migrates nothing in the data of its own version.
        if version != program.version:
            jobs += kill_jobs(program, version, seed)
        jobs.append(Job(f"{version} one node", opening.one_node, [program.path, str(one)]))
    return [*jobs, Job("interface", check_lists, [program.path, *versions])]


def kill_jobs(program: Program, version: str, seed: int) -> Iterator[Job]:
    one, three = HERE / version, HERE / version / CLUSTER_FOLDER
    rounds = kills.plan(f"{seed} {version} three")
    for part in range(CLUSTER_KILL_JOBS):
        arguments = [program.path, str(three), *rounds[part::CLUSTER_KILL_JOBS]]
        yield Job(f"{version} three nodes killed {part + 1}", kills.run, arguments)
    arguments = [program.path, str(one), *kills.plan(f"{seed} {version} one")]
    yield Job(f"{version} one node killed", kills.run, arguments)


def check_lists(path: str, *versions: str) -> None:
    def run(module: str, *files: Path) -> str:
        command = [sys.executable, "-BPm", f"compat.{module}", path, *map(str, files)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        require(done.returncode == 0, done.stdout + done.stderr)
        return done.stdout.strip()

    for version in versions:
        say(f"{version}: {run('flags', HERE / version / 'flags.tsv')}")
    say(run("interface", *(HERE / version / "interface.tsv" for version in versions)))


def store_missing(program: Program, release: Path) -> list[Job]:
    """The files of a release never change, so only missing ones are written."""
    arguments = [program.path, str(release)]
    jobs = [Job("lists", store.lists, arguments)]
    if not (release / ARCHIVE).exists():
        jobs.append(Job("one node", store.one_node, arguments))
    if not (release / CLUSTER_FOLDER / ARCHIVE).exists():
        jobs.append(Job("three nodes", store.three_nodes, arguments))
    return jobs


def must_work_together(old: Program, new: Program) -> bool:
    """The promise decides, not a trial: programs that wrongly refuse each other must fail."""
    return FIRST_RELEASE not in (old.version, new.version)


def upgrade(old: Program, new: Program, seed: int) -> list[Job]:
    arguments = [old.path, new.path, str(seed)]
    if must_work_together(old, new):
        # It runs alone, because it measures pauses.
        return [Job("rolling", rolling.run, arguments)]
    return [
        Job("refusals", offline.refusals, [old.path, new.path]),
        Job("one node", offline.one_node, arguments),
        Job("three nodes", offline.three_nodes, arguments),
    ]
