"""A file system in a folder, with one node or with three, that any program can start."""

import json
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

from soak.checks import check_fsck
from soak.waiting import expect, retry

from .jobs import ROOT, require
from .program import Mount, Program, Service, kill_together

NODES = (1, 2, 3)
SHARDS = 4
# The only release that has no feature levels, and whose fsck does not compare replicas.
FIRST_RELEASE = "0.1.0"


class Deployment(ABC):
    # The arguments by which a verb finds the cluster.
    meta: list[str]

    def __init__(self, folder: Path, program: Program) -> None:
        self.folder = folder
        # Runs the verbs, and each process that is started without a program of its own.
        self.program = program
        self.point = ROOT / "mnt"
        self.servers: dict[int, Service] = {}
        self.mounts: dict[Path, Mount] = {}

    @abstractmethod
    def create(self) -> None:
        """Makes a new file system and starts it."""

    @abstractmethod
    def launch(self) -> None:
        """Starts the servers without waiting for them."""

    @abstractmethod
    def start(self) -> None:
        """Starts the servers, and returns when the tree is at `point`."""

    @abstractmethod
    def server_arguments(self) -> dict[Path, list[str]]:
        """Each data directory, with the arguments of the server that opens it."""

    def wait_ready(self) -> None:
        for server in self.servers.values():
            server.wait_ready()

    def stop(self) -> None:
        for service in [*self.mounts.values(), *self.servers.values()]:
            service.stop()
        self.servers, self.mounts = {}, {}

    def kill(self) -> None:
        kill_together([*self.servers.values(), *self.mounts.values()])
        self.servers, self.mounts = {}, {}

    def ask(self, verb: str) -> Any:
        for service in [*self.servers.values(), *self.mounts.values()]:
            service.check_alive()
        return self.program.ask(*verb.split(), *self.meta)

    def ask_until_answered(self, verb: str) -> Any:
        return retry(f"`pando {verb}`", lambda: self.ask(verb))

    def wait_healthy(self) -> dict[int, list[int]]:
        """Waits until all nodes have caught up with all shards. Returns the members by shard."""
        goals: dict[int, int] = {}

        def attempt() -> dict[int, list[int]]:
            shards = self.ask("shard list")
            for shard in shards:
                applied = {replica["node"]: replica["applied"] for replica in shard["replicas"]}
                goal = goals.setdefault(shard["id"], max([1, *applied.values()]))
                expect(shard["leader"] and sorted(shard["members"]) == sorted(self.servers), shard)
                expect(all(applied.get(node, 0) >= goal for node in self.servers), shard)
            problems = self.ask("status")["problems"]
            expect(not problems, problems)
            return {shard["id"]: sorted(shard["members"]) for shard in shards}

        return retry("a healthy cluster", attempt)

    def level(self) -> int:
        def attempt() -> int:
            status = self.ask("status")
            require("level" in status, f"the status of {self.program.version} has no level")
            expect(status["level"], "the status does not know the level")
            return int(status["level"])

        return retry("the level", attempt)

    def upgrade(self) -> tuple[int, int]:
        """Raises the level to the highest that the nodes know. Returns the old and the new one."""
        self.wait_healthy()
        before = self.level()
        highest = min(node["level_max"] for node in self.ask_until_answered("status")["nodes"])
        for previous in (before, highest):
            answer = json.loads(self.program.run("cluster", "upgrade", *self.meta, "--json"))
            levels = (answer["previous_level"], answer["level"])
            require(levels == (previous, highest), f"from {previous} to {highest}: {answer}")
        self.require_level(highest)
        return before, highest

    def require_level(self, expected: int) -> None:
        found = self.level()
        require(found == expected, f"the level is {found} instead of {expected}")

    def fsck(self) -> None:
        """Requires a clean state, and equal digests of all replicas."""

        def attempt() -> None:
            members, report = self.wait_healthy(), self.ask("fsck")
            if self.program.version == FIRST_RELEASE:
                require(report["clean"], f"fsck: {report}")
            else:
                check_fsck(report, members)

        retry("fsck", attempt)


class OneNode(Deployment):
    """`pando up` on the folder `data`."""

    def __init__(self, folder: Path, program: Program) -> None:
        super().__init__(folder, program)
        self.data = folder / "data"
        self.meta = ["--data", str(self.data)]

    def create(self) -> None:
        self.folder.mkdir()
        self.start()

    def launch(self) -> None:
        self.servers[1] = Mount(self.point, self.program.command("up", self.point, *self.meta))

    def start(self) -> None:
        self.launch()
        self.wait_ready()

    def server_arguments(self) -> dict[Path, list[str]]:
        return {self.data: ["up", str(self.point), *self.meta]}


class ThreeNodes(Deployment):
    """Servers on `node-1` to `node-3`, the store `objects`, and mounts of their own."""

    def __init__(self, folder: Path, program: Program) -> None:
        super().__init__(folder, program)
        self.addresses = {node: f"127.0.0.1:{7420 + node}" for node in NODES}
        self.meta = [",".join(self.addresses.values())]
        self.objects = folder / "objects"

    def create(self) -> None:
        self.objects.mkdir(parents=True)
        for node in NODES:
            self.launch_node(node).wait_ready()
        retry("the splits", self._split)
        self.mount(self.point)

    def _split(self) -> None:
        while (count := len(self.wait_healthy())) < SHARDS:
            self.ask(f"shard split {(count - 1) // 2}")

    def _arguments(self, node: int) -> list[str]:
        role = ["--join", self.addresses[1], "--token-file", f"{self.folder}/node-1/TOKEN"]
        return [
            *("server", "--config", str(self._config(node)), "--machine", f"machine-{node}"),
            *(["--object-store", f"file://{self.objects}"] if node == 1 else role),
        ]

    def _config(self, node: int) -> Path:
        path = ROOT / f"node-{node}.toml"
        path.write_text(f'data = "{self.folder}/node-{node}"\nlisten = "{self.addresses[node]}"\n')
        return path

    def server_arguments(self) -> dict[Path, list[str]]:
        return {self.folder / f"node-{node}": self._arguments(node) for node in NODES}

    def launch_node(self, node: int, program: Program | None = None) -> Service:
        command = (program or self.program).command(*self._arguments(node))
        self.servers[node] = Service(f"node-{node}", command)
        return self.servers[node]

    def launch(self) -> None:
        for node in NODES:
            self.launch_node(node)

    def start(self) -> None:
        self.launch()
        self.wait_ready()
        self.mount(self.point)

    def mount(self, point: Path, *flags: object) -> Mount:
        command = self.program.command("mount", *self.meta, point, *flags)
        self.mounts[point] = Mount(point, command)
        self.mounts[point].wait_ready()
        return self.mounts[point]

    def unmount(self, point: Path) -> None:
        self.mounts.pop(point).stop()
