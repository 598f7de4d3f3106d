"""Measures the backup: the time and memory of a restore, its cost, and what a disaster loses."""

import argparse
import itertools
import os
import re
import statistics
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import harness
from e2e.recovery import disaster
from harness.s3_emulator import FAR

from .figures import record

# Short, so that both sides of a pair meet the same machine.
TURN_SECONDS = 1
# Just before the second restore point is due.
DISASTER_SECONDS = 118


def far_cluster(stack: ExitStack, *flags: object, nodes: int = 1) -> disaster.RestorableCluster:
    store = stack.enter_context(disaster.bucket())
    store.meter.reset(FAR)
    return stack.enter_context(disaster.cluster_on(store, *flags, nodes=nodes, shards=nodes))


def restore(stack: ExitStack, options: argparse.Namespace) -> None:
    cluster = far_cluster(stack)
    cluster.make_point()
    fill = Path(harness.program()).with_name("pando-fill")
    subprocess.run([fill, cluster.address, str(options.files)], check=True)
    subprocess.run(cluster.program.command("backup", "create", cluster.address), check=True)
    cluster.destroy()
    cluster.skip_watch()
    begun = time.monotonic()
    command = cluster.program.command(*cluster.backup("restore"), "--data", cluster.data(2))
    peak_kib = 0
    with subprocess.Popen(command) as process:
        while process.poll() is None:
            # The figure of `wait4` would include this process, which holds the store.
            status = Path(f"/proc/{process.pid}/status").read_text()
            if found := re.search(r"VmHWM:\s*(\d+)", status):
                peak_kib = int(found[1])
            time.sleep(0.05)
    if process.returncode != 0:
        raise SystemExit("the restore has failed")
    seconds = time.monotonic() - begun
    print(f"restore: {seconds:.1f} s, {peak_kib >> 10} MiB")
    record("restore", seconds, "s")
    record("peak memory of a restore", peak_kib / 1024, "MiB")


def creates_a_second(mount: Path) -> float:
    begun = time.monotonic()
    count = 0
    while time.monotonic() - begun < TURN_SECONDS:
        directory = tempfile.mkdtemp(dir=mount)
        for number in range(2000):
            os.close(os.open(f"{directory}/a-name-of-usual-length-{number}", os.O_CREAT))
            count += 1
    return count / (time.monotonic() - begun)


def cost(stack: ExitStack, options: argparse.Namespace) -> None:
    """The servers of a turn run alone: the others are paused, so no work is put off to them."""
    clusters = [far_cluster(stack), far_cluster(stack, "--backup-keep=off")]
    clusters[0].make_point()
    mounts = [cluster.mount_service().point for cluster in clusters]
    rates: list[list[float]] = [[], []]
    for _ in range(options.pairs):
        for side, mount in enumerate(mounts):
            clusters[1 - side].servers[1].pause()
            rates[side].append(creates_a_second(mount))
            clusters[1 - side].servers[1].resume()
    # A median would leave out the turns with an image.
    with_backup, without = map(statistics.mean, rates)
    print(f"creates: {with_backup:.0f} a second with a backup, {without:.0f} without")
    record("creates with a backup", with_backup, "files/s")
    record("creates without a backup", without, "files/s")


def loss(stack: ExitStack, _: argparse.Namespace) -> None:
    cluster = far_cluster(stack, nodes=3)
    mount = cluster.mount_service().point
    cluster.make_point()
    end = time.time() + DISASTER_SECONDS
    for number in itertools.takewhile(lambda _: time.time() < end, itertools.count()):
        directory = mount / str(number % 8)
        directory.mkdir(exist_ok=True)
        (directory / "new").write_text(str(time.time()))
        (directory / "new").replace(mount / "last")
    cluster.destroy()
    cluster.restore()
    with cluster.mounted() as restored:
        lost_seconds = end - float((restored / "last").read_text())
    print(f"lost: the last {lost_seconds:.0f} s")
    record("changes that a disaster loses", lost_seconds, "s")


PARTS = {"restore": restore, "cost": cost, "loss": loss}


def main() -> None:
    parser = argparse.ArgumentParser(prog="./dev bench backup", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--files", type=int, default=1_000_000, help="default: %(default)s")
    parser.add_argument("--pairs", type=int, default=70, help="default: %(default)s")
    options = parser.parse_args()
    for name in options.only:
        with ExitStack() as stack:
            PARTS[name](stack, options)


if __name__ == "__main__":
    main()
