"""A cluster on a stand-in for S3, and the steps that destroy and restore a cluster."""

import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import harness
from harness.program import Program, Variables
from harness.s3_emulator import S3_VARIABLES, StoreServer

URL = "s3://bucket/prefix"


def _stopped(mark: bytes) -> bytes:
    return mark.partition(b"running_at")[0]


def skip_watch(objects: Path, nodes: str = "*") -> None:
    """Marks killed nodes as stopped. A restore or a recovery would watch them for 65 s."""
    for mark in objects.glob(f"*/OWNER-{nodes}"):
        mark.write_bytes(_stopped(mark.read_bytes()))


class RestorableCluster(harness.Cluster):
    """Its nodes join the one with the lowest number, with a token that is kept elsewhere."""

    def __init__(self, folder: Path, program: Program, url: str | None) -> None:
        super().__init__(folder, program)
        self.url = url or f"file://{self.objects}"
        self.token = folder / "token"
        self.bucket: StoreServer | None = None

    def data(self, node: int) -> Path:
        return self.folder / f"node-{node}"

    def node_arguments(self, node: int) -> list[str]:
        first = min([node, *self.servers])
        role = ["--object-store", self.url]
        if node != first:
            role = ["--join", self.addresses[first], "--token-file", str(self.token)]
        return ["server", "--config", str(self._write_config(node)), *role]

    def start_node(self, node: int, *flags: object) -> None:
        server = self.launch_node(node, None, *flags, "--json")
        server.wait_ready()
        self.addresses[node] = server.ready["address"]
        self.address = ",".join(self.addresses[node] for node in self.servers)
        self._write_config(node)
        if "token_file" in server.ready:
            shutil.copy(server.ready["token_file"], self.token)

    def backup(self, *words: object, url: str | None = None) -> list[object]:
        """The command line of a verb that reads the store."""
        return ["backup", *words, url or self.url, "--token-file", self.token]

    def make_point(self, *flags: object) -> str:
        return self.program.run("backup", "create", self.address, *flags).split()[-1]

    def points(self) -> list[str]:
        return [point["time"] for point in self.program.ask(*self.backup("list"))["points"]]

    def skip_watch(self) -> None:
        skip_watch(self.objects)
        stored = self.bucket.objects if self.bucket else {}
        for key in [key for key in stored if "/OWNER-" in key]:
            stored[key] = _stopped(stored[key])

    def destroy(self) -> None:
        self.kill()
        for folder in self.folder.glob("node-*/"):
            shutil.rmtree(folder)

    def restore(self, *flags: object, url: str | None = None) -> Any:
        """Restores a point, and starts its node."""
        data = self.folder / "restored"
        self.skip_watch()
        restored = self.program.ask(*self.backup("restore", url=url), "--data", data, *flags)
        data.rename(self.data(restored["node"]))
        self.start_node(restored["node"])
        return restored


@contextmanager
def bucket() -> Iterator[StoreServer]:
    with StoreServer() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def variables(store: StoreServer) -> dict[str, str]:
    return S3_VARIABLES | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{store.server_port}"}


@contextmanager
def cluster(
    *flags: object, nodes: int = 1, shards: int = 1, url: str | None = None, env: Variables = None
) -> Iterator[RestorableCluster]:
    with harness.folder() as root:
        started = RestorableCluster(root, harness.under_test(env), url)
        started.objects.mkdir()
        try:
            for node in range(1, nodes + 1):
                started.start_node(node, *flags)
            if nodes:
                started.split(shards)
            yield started
        finally:
            started.kill()


@contextmanager
def cluster_on(store: StoreServer, *flags: object, **sizes: int) -> Iterator[RestorableCluster]:
    with cluster(*flags, **sizes, url=URL, env=variables(store)) as started:
        started.bucket = store
        yield started
