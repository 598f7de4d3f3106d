"""The next command ends the calls of a killed mount whose worker cannot exit.

Whether SIGKILL ends a waiting notification depends on the kernel, so a process stands in for it.
"""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import harness
import pytest

# Only one thread stays. It has the mount's device and the name of a notification thread.
STUCK_WORKER = """
import ctypes, os, sys, threading
PIDFD_GETFD = 438
worker, descriptor, name = sys.argv[1:]
libc = ctypes.CDLL(None)
if libc.syscall(PIDFD_GETFD, os.pidfd_open(int(worker)), int(descriptor), 0) < 0:
    sys.exit()
def stay():
    with open('/proc/thread-self/comm', 'w') as comm:
        comm.write(name)
    print('ready', flush=True)
    os.read(0, 1)
    os._exit(0)
threading.Thread(target=stay).start()
libc.pthread_exit(0)
"""


def thread_names(process):
    for comm in process.glob("task/*/comm"):
        with suppress(FileNotFoundError, ProcessLookupError):
            yield comm.read_text().strip()


@contextmanager
def stuck_worker(mount):
    worker = Path(f"/proc/{mount.serving_pid}")
    device = next(link for link in worker.glob("fd/*") if os.path.realpath(link) == "/dev/fuse")
    name = next(name for name in thread_names(worker) if name.startswith("pando!"))
    command = [sys.executable, "-c", STUCK_WORKER, worker.name, device.name, name]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        if process.stdout.readline() != b"ready\n":
            pytest.skip("copying another process's descriptor is not allowed")
        stat = Path(f"/proc/{process.pid}/stat")
        harness.wait_until("the end of its first thread", lambda: ") Z " in stat.read_text())
        yield


@pytest.mark.parametrize("command", [["mount"], ["umount"], ["umount", "--force"]])
def test_next_command_ends_the_calls_of_a_mount_without_a_keeper(command):
    with harness.cluster(nodes=1) as cluster:
        mount = cluster.mount_service()
        (mount.point / "known").touch()
        with stuck_worker(mount):
            os.kill(mount.pid, signal.SIGKILL)
            mount.wait()
            waiting = subprocess.Popen(["mkdir", mount.point / "new"])
            with pytest.raises(subprocess.TimeoutExpired):
                waiting.wait(1)

            if command == ["mount"]:
                cluster.mount_at(mount.point)
            else:
                harness.run(*command, mount.point)

            assert waiting.wait(10) == 1
            assert os.listdir(mount.point) == (["known"] if command == ["mount"] else [])


def test_mount_with_a_keeper_is_not_aborted():
    with harness.cluster(nodes=1) as cluster:
        mount = cluster.mount_service()
        with stuck_worker(mount):
            assert "is in use" in harness.attempt("mount", cluster.address, mount.point).stderr
            (mount.point / "new").mkdir()
