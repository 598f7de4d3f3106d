"""File systems in temporary folders: `pando up`, and a cluster of three nodes."""

import itertools
import json
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from .program import Service, Variables, ask, attempt, run, wait_until


@contextmanager
def folder() -> Iterator[Path]:
    """A temporary folder that other users can enter."""
    path = Path(tempfile.mkdtemp(prefix="pando-test-"))
    path.chmod(0o755)
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


class Deployment:
    """`address` is the META argument of verbs. `objects` is the folder of the store."""

    run = staticmethod(run)
    ask = staticmethod(ask)
    attempt = staticmethod(attempt)
    address: str
    objects: Path

    def __init__(self, root: Path) -> None:
        self.folder = root
        self._numbers = itertools.count(1)

    def service(self, *words: object, env: Variables = None) -> Service:
        """Starts a verb that prints a line of JSON when it is ready. Use it in a `with`."""
        return Service(self.folder / f"service-{next(self._numbers)}.log", *words, env=env)

    def mount_service(self, *flags: object, below: str = "", env: Variables = None) -> Service:
        """Like `mounted`, for tests that kill the mount."""
        point = self.folder / f"mnt-{next(self._numbers)}"
        words = ("mount", self.address + below, point, *flags)
        return Service(point.with_suffix(".log"), *words, env=env, mount=point)

    @contextmanager
    def mounted(self, *flags: object, below: str = "", env: Variables = None) -> Iterator[Path]:
        """Another mount, of the directory `below`, like `/team`."""
        with self.mount_service(*flags, below=below, env=env) as service:
            assert service.mount
            yield service.mount


class Up(Deployment):
    """`pando up`. It keeps its address when `process` is stopped and started."""

    def __init__(self, root: Path, flags: tuple[object, ...], env: Variables) -> None:
        super().__init__(root)
        self.mount, self.data = root / "mnt", root / "data"
        self.objects = self.data / "objects"
        words = ("up", self.mount, "--data", self.data, *flags)
        self.process = Service(root / "up.log", *words, env=env, mount=self.mount)
        self.address = self.process.ready["address"]


@contextmanager
def up(*flags: object, env: Variables = None) -> Iterator[Up]:
    with folder() as root:
        started = Up(root, flags, env)
        with started.process:
            yield started


class Cluster(Deployment):
    """Servers without a mount. A node keeps its address when it is stopped and started."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.nodes: list[Service] = []
        self.objects = root / "objects"
        self.objects.mkdir()

    def add_node(self, *flags: object, env: Variables = None) -> Service:
        data = self.folder / f"node-{len(self.nodes) + 1}"
        config = data.with_suffix(".toml")
        config.write_text(f'data = "{data}"\nlisten = "127.0.0.1:0"\n')
        role = ["--object-store", f"file://{self.objects}"]
        if self.nodes:
            role = ["--join", self.address, "--token-file", f"{self.folder}/node-1/TOKEN"]
        words = ("server", "--config", config, "--machine", data.name, *role, *flags)
        node = Service(data.with_suffix(".log"), *words, env=env)
        config.write_text(f'data = "{data}"\nlisten = "{node.ready["address"]}"\n')
        self.nodes.append(node)
        self.address = ",".join(each.ready["address"] for each in self.nodes)
        return node

    def wait_healthy(self) -> None:
        """Waits until each shard has a leader, and a voting replica on each node."""

        def is_healthy() -> bool:
            shards = json.loads(attempt("shard", "list", self.address, "--json").stdout or "[]")
            is_whole = all(s["leader"] and len(s["members"]) == len(self.nodes) for s in shards)
            status = json.loads(attempt("status", self.address, "--json").stdout or "{}")
            return bool(shards) and is_whole and status.get("problems") == []

        wait_until("a healthy cluster", is_healthy)

    def split(self, shards: int) -> None:
        """Splits until there are so many shards."""

        def has_enough() -> bool:
            self.wait_healthy()
            count = len(ask("shard", "list", self.address))
            if count < shards:
                attempt("shard", "split", (count - 1) // 2, self.address)
            return count >= shards

        wait_until("the splits", has_enough)


@contextmanager
def cluster(
    *flags: object, nodes: int = 3, shards: int = 1, env: Variables = None
) -> Iterator[Cluster]:
    with folder() as root, ExitStack() as stack:
        started = Cluster(root)
        for _ in range(nodes):
            stack.callback(started.add_node(*flags, env=env).kill)
        started.split(shards)
        yield started
