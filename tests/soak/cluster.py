"""Four nodes and their mounts, operated through the command line as an administrator does."""

import json
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .host import Host, make_bridge
from .process import Process
from .waiting import NotYetError, SoakError, expect, retry

NODES = 4
REPLICAS = 3
PORT = 7420
# Twice the time for which a command retries by itself.
COMMAND_SECONDS = 60


@dataclass(frozen=True)
class Shard:
    id: int
    leader: int | None
    term: int
    members: list[int]
    applied: dict[int, int]


class Node(Process):
    def __init__(self, folder: Path, number: int) -> None:
        self.id = 0
        self.host = Host(folder, number)
        self.address = f"{self.host.ip}:{PORT}"
        self.data = self.host.disk / "data"
        self._config = self.host.folder / "server.toml"
        command = self.host.command(folder / "pando", "server", "--config", self._config)
        super().__init__(command, folder / f"{self.host.name}.log")

    def __str__(self) -> str:
        return f"node {self.id} on {self.host.name}"

    def configure(self, **settings: object) -> None:
        settings |= {"data": str(self.data), "listen": self.address, "allow_remote": True}
        lines = (f"{key} = {json.dumps(value)}\n" for key, value in settings.items())
        self._config.write_text("".join(lines))

    def raft_log_files(self) -> list[Path]:
        """The write-ahead files of its Raft log, the oldest first."""
        return sorted((self.data / "log/entries").glob("*.log"))


class Cluster:
    def __init__(self, folder: Path) -> None:
        make_bridge()
        self.folder = folder
        self.nodes = [Node(folder, number + 1) for number in range(NODES)]
        self._mounts: list[Process] = []
        self._program = str(folder / "pando")
        self._addresses = ",".join(node.address for node in self.nodes)

    def start_founder(self) -> None:
        """Starts the first node. It keeps this configuration until it is replaced."""
        founder, objects = self.nodes[0], self.folder / "objects"
        objects.mkdir()
        founder.configure(object_store=f"file://{objects}")
        self._first_start(founder)
        shutil.copy(founder.data / "TOKEN", self.folder)

    def join(self, node: Node) -> None:
        others = [other.address for other in self.nodes if other is not node]
        node.configure(join=others, token_file=str(self.folder / "TOKEN"))
        self._first_start(node)

    def _first_start(self, node: Node) -> None:
        node.start()
        node.wait_ready()
        node.id = retry("the list of nodes", self.node_ids)[node.address]

    def mount(self, point: Path, *flags: str) -> Process:
        command = [self._program, "mount", self._addresses, str(point), *flags]
        mount = Process(command, point.with_suffix(".log"))
        self._mounts.append(mount)
        mount.start()
        mount.wait_ready()
        return mount

    def processes(self) -> list[Process]:
        return [*self._mounts, *self.nodes]

    def check_alive(self) -> None:
        for process in self.processes():
            process.check_alive()

    def ask(self, verb: str) -> Any:
        """Runs a verb once and returns its JSON. Raises NotYetError if it prints none."""
        self.check_alive()
        command = [self._program, "--json", *verb.split(), self._addresses]
        try:
            done = subprocess.run(
                command, capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False
            )
        except subprocess.TimeoutExpired:
            raise NotYetError(f"`pando {verb}` hangs") from None
        if done.returncode not in (0, 1):
            raise SoakError(f"`pando {verb}` exited with {done.returncode}: {done.stderr}")
        expect(done.stdout, done.stderr.strip())
        return json.loads(done.stdout)

    def ask_until_answered(self, verb: str) -> Any:
        """Repeats a verb until it is answered."""
        return retry(f"`pando {verb}`", lambda: self.ask(verb))

    def node_ids(self) -> dict[str, int]:
        return {node["address"]: node["id"] for node in self.ask("node list")}

    def shards(self) -> list[Shard]:
        return [
            Shard(
                id=shard["id"],
                leader=shard["leader"],
                term=max((replica["term"] for replica in shard["replicas"]), default=0),
                members=shard["members"],
                applied={replica["node"]: replica["applied"] for replica in shard["replicas"]},
            )
            for shard in self.ask_until_answered("shard list")
        ]

    def wait_healthy(self) -> list[Shard]:
        """Waits until no problem is left and replicas are spread evenly and have caught up."""
        goals: dict[int, int] = {}

        def attempt() -> list[Shard]:
            shards = self.shards()
            status = self.ask("status")
            expect(not status["problems"], status["problems"])
            for shard in shards:
                goal = goals.setdefault(shard.id, max([1, *shard.applied.values()]))
                expect(shard.leader in shard.members and len(shard.members) == REPLICAS, shard)
                expect(all(shard.applied.get(node, 0) >= goal for node in shard.members), shard)
            ids = {node["address"]: node["id"] for node in status["nodes"]}
            if ids != {node.address: node.id for node in self.nodes}:
                raise SoakError(f"nodes have changed their ids: {ids}")
            held = [sum(node.id in shard.members for shard in shards) for node in self.nodes]
            expect(max(held) - min(held) <= 1, f"the nodes hold {held} replicas")
            return shards

        for node in self.nodes:
            node.wait_ready()
        return retry("a healthy cluster", attempt)

    def make_leaders(self, leaders: dict[int, int]) -> list[Shard]:
        """Hands each shard to the node given for it."""

        def attempt() -> list[Shard]:
            shards = self.shards()
            wrong = [shard for shard in shards if shard.leader != leaders[shard.id]]
            for shard in wrong:
                self.ask(f"shard transfer {shard.id} {leaders[shard.id]}")
            expect(not wrong, wrong)
            return shards

        return retry(f"the leaders {leaders}", attempt)
