"""Starts `$PANDO_BIN` for end-to-end tests: one node with a mount, more mounts, or three nodes.

    with harness.up("--sync-names") as pando:
        (pando.mount / "file").write_text("x")
        pando.ask("status", pando.address)
        with pando.mounted() as second:
            ...

In `setUpClass`, use `cls.enterClassContext(harness.up())`. Everything lives in a temporary folder
and listens on loopback. Leaving the context ends the processes and removes the mounts.
"""

from .deployment import Cluster, Deployment, Up, cluster, folder, up
from .program import Service, ask, attempt, free_port, program, run, wait_until

__all__ = [
    "Cluster",
    "Deployment",
    "Service",
    "Up",
    "ask",
    "attempt",
    "cluster",
    "folder",
    "free_port",
    "program",
    "run",
    "up",
    "wait_until",
]
