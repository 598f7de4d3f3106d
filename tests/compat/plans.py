"""The jobs of each command."""

import subprocess
import sys
from pathlib import Path

from harness.program import Program

from . import backups, kills, listings, offline, opening, python_api, rolling, store
from .deployment import FIRST_RELEASE
from .jobs import Job, require, say
from .stored import ARCHIVE, CLUSTER_FOLDER

HERE = Path(__file__).resolve().parent
# The rounds of three nodes mostly wait for elections, so several jobs share them.
CLUSTER_KILL_JOBS = 2


def releases() -> list[str]:
    return sorted(path.name for path in HERE.glob("[0-9]*"))


def check(program: Program, versions: list[str], seed: int) -> list[Job]:
    """The jobs that wait longest come first."""
    # The folder of the coming release has only the lists.
    stored = [version for version in versions if (HERE / version / "VERSION").exists()]
    jobs = []
    for nodes, function, folder in (
        ("three nodes", opening.three_nodes, CLUSTER_FOLDER),
        ("one node", opening.one_node, "."),
    ):
        for version in stored:
            name = f"{version} {nodes}"
            arguments = [program.path, str(HERE / version / folder)]
            jobs.append(Job(name, function, arguments))
            # A program migrates nothing in the data of its own version.
            if version != program.version:
                rounds = kills.plan(f"{seed} {name}")
                parts = CLUSTER_KILL_JOBS if folder == CLUSTER_FOLDER else 1
                for part in range(parts):
                    share = [*arguments, *rounds[part::parts]]
                    jobs.append(Job(f"{name} killed {part + 1}", kills.run, share))
    for version in (version for version in stored if version not in backups.RELEASES_WITHOUT):
        jobs.append(Job(f"{version} backup", backups.check, [program.path, str(HERE / version)]))
    jobs.append(Job("own backup", backups.store_and_check, [program.path]))
    jobs.append(Job("interface", check_lists, [program.path, *versions]))
    files = [HERE / version / listings.FILE for version in versions]
    if recorded := [str(file) for file in files if file.exists()]:
        jobs.append(Job("listings", listings.check, [program.path, *recorded]))
    return jobs


def check_lists(path: str, *versions: str) -> None:
    def run(module: str, *files: Path) -> str:
        command = [sys.executable, "-BPm", f"compat.{module}", path, *map(str, files)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        require(done.returncode == 0, done.stdout + done.stderr)
        return done.stdout.strip()

    for version in versions:
        if (file := HERE / version / python_api.FILE).exists():
            released = python_api.load(file.read_text())
            broken = list(python_api.differences(released, python_api.read()))
            require(not broken, "\n  ".join([f"the Python API of {version} has changed:", *broken]))
            say(f"{version}: {len(released)} names of the Python API are kept")
    say(run("flags", *(HERE / version / "flags.tsv" for version in versions)))
    say(run("interface", *(HERE / version / "interface.tsv" for version in versions)))


def store_missing(program: Program, release: Path) -> list[Job]:
    """The files of a release never change, so only missing ones are written."""
    arguments = [program.path, str(release)]
    jobs = [Job("lists", store.lists, arguments)]
    if not (release / listings.FILE).exists():
        jobs.append(Job("listings", listings.store, arguments))
    if not (release / ARCHIVE).exists():
        jobs.append(Job("one node", store.one_node, arguments))
    if not (release / CLUSTER_FOLDER / ARCHIVE).exists():
        jobs.append(Job("three nodes", store.three_nodes, arguments))
    if program.version not in backups.RELEASES_WITHOUT and not (release / backups.ARCHIVE).exists():
        jobs.append(Job("backup", backups.store, arguments))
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
