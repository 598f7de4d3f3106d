"""A mount as process 1 of its own container. It cannot see the processes that use it."""

import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

PANDO = os.environ["PANDO_BIN"]
# The network namespace is the run's own, so the port is free.
SERVER = "127.0.0.1:7420"
TIMEOUT_SECONDS = 30
MEMORY_LIMIT_BYTES = 512 << 20
# The host's memory controller may belong to version 1, so plain files stand in for the group's.
GROUP_FILES = {
    "membership": "0::/",
    "memory.max": MEMORY_LIMIT_BYTES,
    "memory.high": "max",
    "memory.current": 64 << 20,
    "memory.stat": "inactive_file 0\nactive_file 0",
    "memory.events": "oom_kill 0",
}
ENTRY_POINT = """
mount --make-private /sys
mount -t cgroup2 -o ro cgroup /sys/fs/cgroup
mount --bind -o ro "$0" /sys/fs/cgroup
mount --bind "$0/membership" /proc/1/cgroup
exec "$@"
"""


def wait_until(goal: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not holds():
        assert time.monotonic() < deadline, f"waited {TIMEOUT_SECONDS} s for {goal}"
        time.sleep(0.02)


class Sidecar:
    def __init__(self, point: Path, *flags: str) -> None:
        self._group = Path(tempfile.mkdtemp())
        for name, value in GROUP_FILES.items():
            self.set_group_file(name, value)
        self.log = self._group.with_suffix(".log")
        command = ["unshare", "--pid", "--kill-child", "--mount-proc", "--propagation=unchanged"]
        command += ["sh", "-ec", ENTRY_POINT, str(self._group)]
        command += [PANDO, "mount", SERVER, str(point), *flags]
        with self.log.open("w") as log:
            self._unshare = subprocess.Popen(command, stdout=log, stderr=log)
        wait_until("the mount", self._is_ready)

    def _is_ready(self) -> bool:
        assert self._unshare.poll() is None, self.log.read_text()
        return "is ready at" in self.log.read_text()

    def set_group_file(self, name: str, value: object) -> None:
        (self._group / "new").write_text(f"{value}\n")
        (self._group / "new").rename(self._group / name)

    def stop(self, by: signal.Signals = signal.SIGTERM) -> int:
        """Signals the container's process 1, as a runtime does, and returns its exit code."""
        if self._unshare.poll() is None:
            parent = self._unshare.pid
            for child in Path(f"/proc/{parent}/task/{parent}/children").read_text().split():
                os.kill(int(child), by)
        return self.wait()

    def wait(self) -> int:
        return self._unshare.wait(TIMEOUT_SECONDS)
