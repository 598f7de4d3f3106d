"""Runs a command in a sandbox, where it can mount and take fixed ports. Usage: COMMAND [ARGS]."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from . import sandbox
from .waiting import HarnessError

# The longest suite takes ten minutes; this ends one that hangs.
RUN_SECONDS_MAX = 1800


def run_inside(scratch: str, program: str, *command: str) -> int:
    sandbox.prepare(Path(scratch))
    return subprocess.call(command, env=os.environ | {"PANDO_BIN": program, "TMPDIR": scratch})


def main(*arguments: str) -> int:
    if not arguments:
        raise HarnessError("name a command")
    if arguments[0] == "--inside":
        return run_inside(*arguments[1:])
    sandbox.check_requirements()
    with tempfile.TemporaryDirectory(prefix="pando-isolated-") as scratch:
        # Tests act as other users too.
        os.chmod(scratch, 0o755)
        # The sandbox drops the variables of Pando.
        cache = ["env", f"PANDO_CACHE={os.environ['PANDO_CACHE']}"]
        inside = [sys.executable, "-BPm", "harness.isolated", "--inside", scratch]
        return sandbox.call([*cache, *inside, os.environ["PANDO_BIN"], *arguments], RUN_SECONDS_MAX)


if __name__ == "__main__":
    try:
        sys.exit(main(*sys.argv[1:]))
    except HarnessError as error:
        sys.exit(str(error))
