"""File systems on loopback: `pando up`, and a cluster of servers."""

import json
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .deployment import Deployment
from .process import Mount, Process
from .program import Program, Variables, under_test


@contextmanager
def folder() -> Iterator[Path]:
    """A temporary folder that other users can enter."""
    path = Path(tempfile.mkdtemp(prefix="pando-test-"))
    path.chmod(0o755)
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


def write_config(path: Path, **settings: object) -> Path:
    """Writes a `server.toml`."""
    path.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items()))
    return path


class Up(Deployment):
    """`pando up`. It keeps its address when `process` is stopped and started."""

    def __init__(self, folder: Path, flags: tuple[object, ...], env: Variables) -> None:
        super().__init__(folder, under_test())
        self.mount = folder / "mnt"
        self.data = folder / "data"
        self.objects = self.data / "objects"
        words = ("up", self.mount, "--data", self.data, *flags, "--json")
        self.process = Mount(self.program.command(*words, env=env), folder / "up.log", self.mount)
        self.process.start()
        self.servers[1] = self.process
        self.address = self.process.ready["address"]


class Cluster(Deployment):
    """Servers on `node-1` and so on. A node keeps its address when it is stopped and started."""

    def __init__(self, folder: Path, program: Program) -> None:
        super().__init__(folder, program)
        self.objects = folder / "objects"
        # A node that is not here yet takes a free port.
        self.addresses: dict[int, str] = {}

    def _write_config(self, node: int) -> Path:
        listen = self.addresses.get(node, "127.0.0.1:0")
        data = f"{self.folder}/node-{node}"
        return write_config(self.logs / f"node-{node}.toml", data=data, listen=listen)

    def node_arguments(self, node: int) -> list[str]:
        role = ["--object-store", f"file://{self.objects}"]
        if node != 1:
            role = ["--join", self.addresses[1], "--token-file", f"{self.folder}/node-1/TOKEN"]
        config = str(self._write_config(node))
        return ["server", "--config", config, "--machine", f"machine-{node}", *role]

    def launch_node(self, node: int, program: Program | None = None, *flags: object) -> Process:
        command = (program or self.program).command(*self.node_arguments(node), *flags)
        self.servers[node] = Process(command, self.logs / f"node-{node}.log")
        self.servers[node].launch()
        return self.servers[node]

    def add_node(self, *flags: object) -> None:
        """Starts the next node on a free port."""
        self.objects.mkdir(exist_ok=True)
        node = len(self.servers) + 1
        server = self.launch_node(node, self.program, *flags, "--json")
        server.wait_ready()
        self.addresses[node] = server.ready["address"]
        self._write_config(node)
        self.address = ",".join(self.addresses.values())


# Both end with a kill: the data is thrown away, and a stop in order takes a second or two.
@contextmanager
def up(*flags: object, env: Variables = None) -> Iterator[Up]:
    with folder() as root:
        started = Up(root, flags, env)
        try:
            yield started
        finally:
            started.kill()


@contextmanager
def cluster(
    *flags: object, nodes: int = 3, shards: int = 1, program: Program | None = None
) -> Iterator[Cluster]:
    with folder() as root:
        started = Cluster(root, program or under_test())
        try:
            for _ in range(nodes):
                started.add_node(*flags)
            started.split(shards)
            yield started
        finally:
            started.kill()
