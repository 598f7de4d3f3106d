"""Runs the tests in namespaces like those of a rootless pod. Usage: PROGRAM [UNITTEST-ARGS]."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from soak import sandbox
from soak.sandbox import tool
from soak.waiting import SoakError

# The tests take seconds; this ends one that hangs.
RUN_SECONDS_MAX = 300


def run_in_pod(scratch: str, program: str, *arguments: str) -> bool:
    sandbox.prepare(Path(scratch))
    tool("ip", "link", "set", "lo", "up")
    # Done before the user namespace begins, so that its root cannot undo it.
    tool("umount", "--lazy", "/sys")
    tool("mount", "-t", "sysfs", "-o", "ro", "sysfs", "/sys")
    pod = ["prlimit", "--nofile=1024:1024", "unshare", "--map-root-user", "--mount", "--cgroup"]
    tests = [sys.executable, "-Bm", "unittest", "--buffer", "container.test_mount", *arguments]
    env = os.environ | {"PANDO_BIN": program, "TMPDIR": scratch}
    return subprocess.call([*pod, "--propagation=shared", *tests], env=env) == 0


def main() -> bool:
    if len(sys.argv) < 2:
        raise SoakError("name the program to test: python3 -m container PROGRAM")
    if sys.argv[1] == "--inside":
        return run_in_pod(*sys.argv[2:])
    sandbox.check_requirements()
    with tempfile.TemporaryDirectory(prefix="pando-container-") as scratch:
        inside = [sys.executable, "-Bm", "container", "--inside", scratch, *sys.argv[1:]]
        return sandbox.run(inside, RUN_SECONDS_MAX)


if __name__ == "__main__":
    try:
        sys.exit(0 if main() else 1)
    except SoakError as error:
        sys.exit(str(error))
