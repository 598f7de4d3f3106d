"""A mount as process 1 of its own container. It cannot see the processes that use it."""

import os
import signal
import tempfile
from pathlib import Path

import harness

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


class Sidecar(harness.Process):
    def __init__(self, address: str, point: Path, *flags: str) -> None:
        self._group = Path(tempfile.mkdtemp())
        for name, value in GROUP_FILES.items():
            self.set_group_file(name, value)
        command = ["unshare", "--pid", "--kill-child", "--mount-proc", "--propagation=unchanged"]
        command += ["sh", "-ec", ENTRY_POINT, str(self._group)]
        command += [harness.program(), "mount", address, str(point), *flags]
        super().__init__(command, self._group.with_suffix(".log"))
        self.start()

    def set_group_file(self, name: str, value: object) -> None:
        (self._group / "new").write_text(f"{value}\n")
        (self._group / "new").rename(self._group / name)

    def send(self, number: signal.Signals) -> None:
        """Signals the container's process 1, as a runtime does."""
        children = Path(f"/proc/{self.pid}/task/{self.pid}/children")
        for child in children.read_text().split() if children.exists() else []:
            os.kill(int(child), number)
