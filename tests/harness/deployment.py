"""The processes of one file system, and what an administrator asks it.

Subclasses say how the servers start. Everything here works with each release of the program.
"""

import itertools
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .process import Mount, Process
from .program import Program, Variables
from .waiting import expect, retry

REPLICAS = 3


@dataclass(frozen=True)
class Shard:
    id: int
    leader: int | None
    term: int
    members: list[int]
    applied: dict[int, int]


class Deployment:
    # The META argument of verbs.
    address: str
    # The folder of the store.
    objects: Path

    def __init__(self, folder: Path, program: Program) -> None:
        self.folder = folder
        self.logs = folder
        # Runs the verbs, and each process that is started without a program of its own.
        self.program = program
        # By their numbers, from 1.
        self.servers: dict[int, Process] = {}
        self.mounts: dict[Path, Mount] = {}
        self._numbers = itertools.count(1)

    @property
    def meta(self) -> list[str]:
        """The arguments by which a verb finds the cluster."""
        return [self.address]

    def service(self, *words: object) -> Process:
        """Starts a verb that prints a line of JSON when it is ready. Use it in a `with`."""
        log = self.logs / f"service-{next(self._numbers)}.log"
        service = Process(self.program.command(*words, "--json"), log)
        service.start()
        return service

    def mount_at(
        self, point: Path, *flags: object, below: str = "", env: Variables = None
    ) -> Mount:
        """Mounts the directory `below`, like `/team`."""
        command = self.program.command("mount", self.address + below, point, *flags, env=env)
        mount = Mount(command, self.logs / f"{point.name}.log", point)
        mount.start()
        self.mounts[point] = mount
        return mount

    def mount_service(self, *flags: object, below: str = "", env: Variables = None) -> Mount:
        """A mount at a new place. Use it in a `with`."""
        point = self.folder / f"mnt-{next(self._numbers)}"
        return self.mount_at(point, *flags, below=below, env=env)

    @contextmanager
    def mounted(self, *flags: object, below: str = "", env: Variables = None) -> Iterator[Path]:
        with self.mount_service(*flags, below=below, env=env) as mount:
            yield mount.point

    def processes(self) -> list[Process]:
        return [*self.mounts.values(), *self.servers.values()]

    def check_alive(self) -> None:
        for process in self.processes():
            process.check_alive()

    def wait_ready(self) -> None:
        for server in self.servers.values():
            server.wait_ready()

    def stop(self) -> None:
        for process in self.processes():
            process.stop()
        self.servers = {}
        self.mounts = {}

    def kill(self) -> None:
        """Kills all processes at the same moment. Fails if one had ended by itself."""
        try:
            self.check_alive()
        finally:
            for process in reversed(self.processes()):
                process.send(signal.SIGKILL)
            for process in self.processes():
                process.kill()
            self.servers = {}
            self.mounts = {}

    def ask(self, verb: str) -> Any:
        """Runs a verb once and returns its JSON. Raises NotYetError if it prints none."""
        self.check_alive()
        return self.program.ask(*verb.split(), *self.meta)

    def ask_until_answered(self, verb: str) -> Any:
        return retry(f"`pando {verb}`", lambda: self.ask(verb))

    def shards(self) -> list[Shard]:
        return [
            Shard(
                id=shard["id"],
                leader=shard["leader"],
                term=max((replica["term"] for replica in shard["replicas"]), default=0),
                members=sorted(shard["members"]),
                applied={replica["node"]: replica["applied"] for replica in shard["replicas"]},
            )
            for shard in self.ask_until_answered("shard list")
        ]

    def wait_healthy(self) -> list[Shard]:
        """Waits until all replicas are there and have caught up, and no problem is left."""
        goals: dict[int, int] = {}
        replicas = min(REPLICAS, len(self.servers))

        def attempt() -> list[Shard]:
            shards = self.shards()
            expect(shards, "there is no shard")
            for shard in shards:
                goal = goals.setdefault(shard.id, max([1, *shard.applied.values()]))
                expect(shard.leader in shard.members and len(shard.members) == replicas, shard)
                expect(all(shard.applied.get(node, 0) >= goal for node in shard.members), shard)
            status = self.ask("status")
            expect(not status["problems"], status["problems"])
            self.expect_placement(shards, status)
            return shards

        self.wait_ready()
        return retry("a healthy cluster", attempt)

    def expect_placement(self, shards: list[Shard], status: Any) -> None:
        """Part of health: each server has a replica of each shard."""
        for shard in shards:
            expect(shard.members == sorted(self.servers), shard)

    def split(self, shards: int) -> None:
        """Splits until there are so many shards."""

        def attempt() -> None:
            while (count := len(self.wait_healthy())) < shards:
                self.ask(f"shard split {(count - 1) // 2}")

        retry("the splits", attempt)
