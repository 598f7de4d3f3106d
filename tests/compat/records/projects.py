"""Tenants, quotas, rate limits, and the certificates and sessions that are shut out."""

import errno
import hashlib
import os
import time
from collections.abc import Callable
from pathlib import Path

from harness import Mount
from harness.waiting import expect, retry

from .. import content
from ..jobs import ROOT, require
from .sets import RecordSet, address_of

# Usage stays below the soft limits, because the grace time would run out in stored data.
TENANT_LIMITS = "--bytes 1M --soft-bytes 900K --inodes 100 --grace 3days --ops 5000 --weight 7"
TENANT_BYTES = 1 << 20
QUOTA_INODES = 5
OPERATIONS_PER_SECOND = 50
RATE_LIMITS = f"--ops {OPERATIONS_PER_SECOND} --read 2G --write 1G --weight 3 --reserve 10"
# They take 0.8 s at the limit, less a burst of a third of a second. Without it they take 0.05 s.
TIMED_OPERATIONS = 40
TIMED_SECONDS_MIN = 0.3


def write(records: RecordSet) -> None:
    records.run_on_cluster("tenant", "create", records.name("tenant"), *TENANT_LIMITS.split())
    content.write(records.path("tenant") / "file", 20_000)

    # The outer quota has free inodes, so only the inner one can refuse a file.
    outer = records.make_directory("quota")
    (outer / "inner").mkdir()
    content.write(outer / "inner/older-than-the-quota", 20_000)
    records.run("quota", "set", outer, "--bytes", "1G", "--inodes", 1000, "--soft-inodes", 900)
    records.run("quota", "set", outer / "inner", "--inodes", QUOTA_INODES)
    content.write(outer / "inner/newer-than-the-quota", 100)

    records.run("qos", "set", records.make_directory("limited"), *RATE_LIMITS.split())
    records.run("quota", "set", records.make_directory("delegated"), "--inodes", "1M")
    certificate = hashlib.sha256(records.label.encode()).hexdigest()[:32]
    records.run_on_cluster("cert", "revoke", certificate)
    _evict_a_mount(records)


def _evict_a_mount(records: RecordSet) -> None:
    mount = _mount_tenant(records)
    (session,) = records.deployment.ask(f"session list --tenant {records.name('tenant')}")
    records.run_on_cluster("session", "evict", session["session"])
    mount.kill()


def _mount_tenant(records: RecordSet) -> Mount:
    point = ROOT / records.name("tenant")
    words = ("mount", address_of(records.deployment), point, "--tenant", records.name("tenant"))
    point.mkdir(exist_ok=True)
    mount = Mount(records.deployment.program.command(*words), ROOT / f"{point.name}.log", point)
    mount.start()
    return mount


def reserve_inodes(records: RecordSet) -> None:
    """A new directory is delegated to its mount, and the project pays for its inode ids."""
    directory = records.path("delegated") / "new"
    directory.mkdir()
    content.write(directory / "file", 100)


def check_reservation_ended(records: RecordSet) -> None:
    """The session of the mount that had the delegation must have ended."""
    file = records.path("delegated") / "new/file"
    require(file.read_bytes() == content.pattern(file.name, 100), f"{file} has other bytes")
    quota = records.deployment.program.ask("quota", "get", records.path("delegated"))["quota"]
    require(quota["inodes"]["used"] == 3, f"two directories and a file are charged as {quota}")


def check_tenant_mount(records: RecordSet) -> None:
    mount = _mount_tenant(records)
    found = sorted(os.listdir(mount.point))
    mount.stop()
    require(found == sorted(os.listdir(records.path("tenant"))), f"the tenant sees {found}")


def check_enforced(records: RecordSet) -> None:
    _check_inode_quota(records, records.path("quota") / "inner")
    large = records.path("tenant") / "too-large"
    _require_refused(large, lambda path: content.write(path, TENANT_BYTES))
    large.unlink()
    _check_rate_limit(records.path("limited"))


def _check_inode_quota(records: RecordSet, directory: Path) -> None:
    """Exactly the free inodes can be used. The directory itself counts as one."""
    used = 1 + len(os.listdir(directory))

    def only_names_are_charged() -> None:
        quota = records.deployment.program.ask("quota", "get", directory)["quota"]
        expect(quota["inodes"]["used"] == used, quota)

    # A deleted file stays charged while a dead mount, which might have it open, has its session.
    retry("the freeing of the files of an earlier check", only_names_are_charged)
    free = QUOTA_INODES - used
    fitting = [directory / f"fits-{number}" for number in range(free)]
    for path in fitting:
        path.touch()
    _require_refused(directory / "one-too-many", Path.touch)
    for path in fitting:
        path.unlink()


def _require_refused(path: Path, create: Callable[[Path], None]) -> None:
    try:
        create(path)
    except OSError as error:
        require(error.errno == errno.EDQUOT, f"{path}: {error}")
    else:
        require(False, f"the quota does not refuse {path}")


def _check_rate_limit(directory: Path) -> None:
    begun = time.monotonic()
    for number in range(TIMED_OPERATIONS):
        os.setxattr(directory, "user.number", b"%d" % number)
    seconds = time.monotonic() - begun
    require(seconds >= TIMED_SECONDS_MIN, f"the limit of {directory} is not enforced: {seconds} s")
