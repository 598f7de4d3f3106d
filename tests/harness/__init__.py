"""Starts `$PANDO_BIN` for end-to-end tests: one node with a mount, more mounts, or three nodes.

    with harness.up("--sync-names") as pando:
        (pando.mount / "file").write_text("x")
        harness.ask("status", pando.address)
        with pando.mounted() as second:
            ...

In `setUpClass`, use `cls.enterClassContext(harness.up())`. Everything lives in a temporary folder
and listens on loopback. Leaving the context ends the processes and removes the mounts.

A test that would wait out one of the program's long time-outs divides them all, as with
`harness.up(env={"PANDO_TIME_SCALE": "4"})`. The soak and the compatibility tests build on the
same classes, inside a `sandbox`.
"""

from .deployment import Deployment
from .local import Cluster, Up, cluster, folder, up
from .process import Mount, Process, free_port
from .program import ask, attempt, program, run, under_test
from .waiting import wait_until

__all__ = [
    "Cluster",
    "Deployment",
    "Mount",
    "Process",
    "Up",
    "ask",
    "attempt",
    "cluster",
    "folder",
    "free_port",
    "program",
    "run",
    "under_test",
    "up",
    "wait_until",
]
