"""Starts Pando or JuiceFS on a stand-in of its own, and measures work on a mount.

Both have one metadata server on loopback that syncs each change to the disk. Both run with their
default flags, except for those that a load asks for.
"""

import itertools
import mmap
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from harness import Mount, Process, free_port, wait_until
from harness.local import write_config
from harness.process import cpu_seconds, thread_cpu_seconds
from harness.s3_emulator import FAR, NEAR, Distance, Store, StoreCounters, wait_quiet
from harness.sandbox import tool

# Read-ahead has ended when the store has had no request for this long.
READ_AHEAD_SECONDS = 0.2
# The largest buffers of a load, and its checkpoint in the stand-in.
TOUCHED_BYTES = 3 << 30


def _touch_free_memory() -> None:
    """A virtual machine may return free memory to its host, and is then slow to use it again."""
    mmap.mmap(-1, TOUCHED_BYTES, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE).close()


@dataclass
class Cost:
    seconds: float = 0
    # Of the mount's processes.
    cpu_seconds: float = 0
    # Of the mount's busiest thread.
    thread_cpu_seconds: float = 0
    store: StoreCounters = field(default_factory=StoreCounters)


class System(ABC):
    """One empty file system. Its store answers at once, unless a load is being measured."""

    name: str
    # Tells a mount the number of cores.
    cores_variable: str

    def __init__(
        self, program: Path, folder: Path, processes: ExitStack, certificate: Path | None = None
    ) -> None:
        """With a certificate, which `SSL_CERT_FILE` must name, the store is reached by HTTPS."""
        self.program = program
        self.folder = folder
        self._processes = processes
        self._numbers = itertools.count(1)
        self._mount_pid = 0
        stand_in = self._process("store", *Store.COMMAND, *filter(None, [certificate]))
        stand_in.start()
        self.store = Store(stand_in.ready["port"])
        self.endpoint = self.store.url.replace("http", "https") if certificate else self.store.url
        self.address = self._start_server()

    def _process(self, name: str, *command: object) -> Process:
        process = Process([str(word) for word in command], self.folder / f"{name}.log")
        self._processes.callback(process.kill)
        return process

    @abstractmethod
    def _start_server(self) -> str:
        """Returns the address for mounts."""

    @abstractmethod
    def _mount_command(
        self, point: Path, cache: Path, buffer_mib: int | None, cache_mib: int | None
    ) -> list[object]: ...

    @abstractmethod
    def warm(self, tree: Path) -> None: ...

    def snapshot(self, tree: Path) -> Path | None:
        """Makes a snapshot, if the system can. Returns its path relative to the tree."""
        return None

    @contextmanager
    def mounted(
        self, buffer_mib: int | None = None, cache_mib: int | None = None, cores: int | None = None
    ) -> Iterator[Path]:
        """A new mount with empty caches. With `cache_mib` 0 it has no cache on the disk."""
        point = self.folder / f"mount-{next(self._numbers)}"
        point.mkdir()
        cache = point.with_suffix(".cache")
        command = self._mount_command(point, cache, buffer_mib, cache_mib)
        if cores:
            command = ["env", f"{self.cores_variable}={cores}", *command]
        with Mount([str(word) for word in command], point.with_suffix(".log"), point) as mount:
            mount.start()
            self._mount_pid = mount.pid
            yield point
        tool("rm", "-rf", cache)

    @contextmanager
    def measured(self, distance: Distance = FAR) -> Iterator[Cost]:
        """Measures work on the newest mount. Its counts include read-ahead that ends later."""
        cost = Cost()
        _touch_free_memory()
        self.store.reset(distance)
        cpu_before = cpu_seconds(self._mount_pid)
        threads_before = thread_cpu_seconds(self._mount_pid)
        began = time.monotonic()
        yield cost
        cost.seconds = time.monotonic() - began
        wait_quiet([self.store], READ_AHEAD_SECONDS)
        cost.cpu_seconds = cpu_seconds(self._mount_pid) - cpu_before
        threads = thread_cpu_seconds(self._mount_pid).items()
        cost.thread_cpu_seconds = max(now - threads_before.get(key, 0) for key, now in threads)
        cost.store = self.store.counters()
        self.store.reset(NEAR)


class Pando(System):
    name = "Pando"
    cores_variable = "PANDO_CORES"

    def _start_server(self) -> str:
        data = str(self.folder / "node")
        config = write_config(self.folder / "server.toml", data=data, listen="127.0.0.1:0")
        store = ("--object-store", "s3://bench", "--s3-endpoint", self.endpoint)
        server = self._process(
            "server", self.program, "server", "--config", config, *store, "--json"
        )
        server.start()
        return str(server.ready["address"])

    def _mount_command(
        self, point: Path, cache: Path, buffer_mib: int | None, cache_mib: int | None
    ) -> list[object]:
        command: list[object] = [self.program, "mount", self.address, point]
        if buffer_mib:
            command += ["--memory-max", f"{buffer_mib}M"]
        if cache_mib:
            command += ["--local-cache", cache, "--local-cache-size", f"{cache_mib}M"]
        return command

    def warm(self, tree: Path) -> None:
        tool(self.program, "warm", tree)

    def snapshot(self, tree: Path) -> Path:
        tool(self.program, "snapshot", "create", tree, "pinned")
        return Path(".snap/pinned")


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class JuiceFS(System):
    name = "JuiceFS"
    cores_variable = "GOMAXPROCS"

    def _start_server(self) -> str:
        port = free_port()
        place = ("--bind", "127.0.0.1", "--port", port, "--dir", self.folder)
        durable = ("--save", "", "--appendonly", "yes", "--appendfsync", "always")
        self._process("redis", "redis-server", *place, *durable).launch()
        wait_until("the start of Redis", lambda: _listens(port))
        address = f"redis://127.0.0.1:{port}/1"
        store = ("--storage", "s3", "--bucket", f"{self.endpoint}/bench")
        tool(self.program, "--no-agent", "format", *store, "--trash-days=0", address, "bench")
        return address

    def _mount_command(
        self, point: Path, cache: Path, buffer_mib: int | None, cache_mib: int | None
    ) -> list[object]:
        command: list[object] = [self.program, "--no-agent", "mount", "--cache-dir", cache]
        command += ["--no-usage-report", "--no-syslog", "--backup-meta=0", "--metrics=127.0.0.1:0"]
        command += ["--log", point.with_suffix(".log")]
        if buffer_mib:
            command.append(f"--buffer-size={buffer_mib}")
        if buffer_mib and buffer_mib > 300:
            # Beyond the default size, only more uploads of 4 MiB at once can use the buffers.
            command.append(f"--max-uploads={buffer_mib // 4}")
        if cache_mib is not None:
            command.append(f"--cache-size={cache_mib}")
        return [*command, self.address, point]

    def warm(self, tree: Path) -> None:
        tool(self.program, "--no-agent", "warmup", tree)
