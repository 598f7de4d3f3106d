"""The kinds of faults. Each starts on a healthy cluster and removes its cause before it returns.

None takes a majority away for as long as a mount waits, so no call of the load may fail.
"""

import errno
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import TypeVar

from harness.process import Mount
from harness.waiting import HarnessError, expect, retry

from .cluster import Cluster, Node
from .host import CLIENT_IP
from .slow_store import hold_opens

T = TypeVar("T")

DAY_SECONDS = 86_400
CLOCK_OFFSETS_SECONDS = (25_000 * DAY_SECONDS, 3600, 20, -20, -3600, -4000 * DAY_SECONDS)
# File times may stand still after a small step back, so they may be ahead by that step.
CLOCK_TOLERANCE_SECONDS = 60
LEADER_SHARE = 0.7
MOUNT_RESTARTS = 5
STAGED_BYTES = 10 << 20
BEYOND_A_SESSION_SECONDS = 40
# Earlier kernels cannot repeat the calls that a mount's worker has left open.
RESENDING_KERNEL = [6, 9]


@dataclass(frozen=True)
class FaultContext:
    """The cluster and the settings for one fault."""

    cluster: Cluster
    random: Random
    # How often this kind of fault has happened before.
    turn: int
    hold_seconds: float
    points: list[Path]
    directories: list[Path]
    log: Callable[[str], None]

    def victim(self, action: str) -> Node:
        """Chooses a node with a replica, mostly a leader, and logs what is done to it."""
        shard = self.random.choice(self.cluster.shards())
        chosen = self.random.choice(shard.members)
        if self.random.random() < LEADER_SHARE:
            chosen = shard.leader or chosen
        node = next(node for node in self.cluster.nodes if node.id == chosen)
        role = "leader" if chosen == shard.leader else "follower"
        self.log(f"{action}: {node}, {role} of shard {shard.id}")
        return node

    def variant(self, variants: Sequence[T]) -> T:
        """Takes the variants in turn, so that even the shortest run has the first."""
        return variants[self.turn % len(variants)]

    def hold(self) -> None:
        time.sleep(self.hold_seconds)
        self.cluster.check_alive()

    def sometimes_interrupt(self) -> None:
        """Crashes a node in the middle of every other administrative change."""
        if self.random.choice([True, False]):
            node = self.victim("  kill meanwhile")
            time.sleep(self.random.uniform(0, 0.5))
            node.kill()
            node.start()


def kill(context: FaultContext) -> None:
    node = context.victim("kill")
    node.kill()
    context.hold()
    node.launch()


def kill_all(context: FaultContext) -> None:
    context.log("kill all nodes")
    for node in context.cluster.nodes:
        node.kill()
    for node in context.cluster.nodes:
        node.launch()


def pause(context: FaultContext) -> None:
    node = context.victim("pause")
    node.pause()
    context.hold()
    node.resume()


def cut(context: FaultContext) -> None:
    packets = context.variant(["all", "incoming", "outgoing"])
    from_mounts = context.random.choice([True, False])
    node = context.victim(f"cut {packets} packets with nodes{' and mounts' if from_mounts else ''}")
    peers = [other.host.ip for other in context.cluster.nodes if other is not node]
    if from_mounts:
        peers.append(CLIENT_IP)
    node.host.cut(peers, incoming=packets != "outgoing", outgoing=packets != "incoming")
    context.hold()
    node.host.reconnect()


def drain(context: FaultContext) -> None:
    """Rolling maintenance. The second drain sends replicas back to the first node."""
    for _ in range(2):
        maintain(context.cluster, context.victim("drain, restart, undrain"))


def maintain(cluster: Cluster, node: Node) -> None:
    def drained() -> None:
        status = cluster.ask("status")
        problems = status["problems"]
        expect(any(f"node {node.id} is drained" in line for line in problems), problems)
        held = {each["id"]: each["replicas"] for each in status["nodes"]}
        expect(held[node.id] == 0, f"replicas of each node: {held}")

    cluster.ask_until_answered(f"node drain {node.id}")
    retry(f"the drain of {node}", drained)
    node.stop()
    node.start()
    cluster.ask_until_answered(f"node undrain {node.id}")


def replace(context: FaultContext) -> None:
    cluster, node = context.cluster, context.victim("replace")

    def remove() -> None:
        if node.address in cluster.node_ids():
            cluster.ask(f"node remove {node.id}")

    node.kill()
    shutil.rmtree(node.data)
    retry(f"the removal of {node}", remove)
    cluster.join(node)


def fill(context: FaultContext) -> None:
    node = context.victim("fill the disk")
    node.pause()
    # Space reserved beyond the end of the log would hide the full disk for minutes.
    for file in node.raft_log_files():
        os.truncate(file, file.stat().st_size)
    node.host.fill_disk()
    node.resume()
    context.hold()
    node.host.free_disk()


def move_clock(context: FaultContext) -> None:
    def times_are_right() -> None:
        for directory in context.directories:
            probe = directory / "clock-probe"
            probe.mkdir()
            error = probe.stat().st_mtime - time.time()
            probe.rmdir()
            expect(abs(error) < CLOCK_TOLERANCE_SECONDS, f"{probe} is off by {error:.0f} s")

    offset = context.variant(CLOCK_OFFSETS_SECONDS)
    node = context.victim(f"move the clock by {offset:+} s")
    node.host.set_clock(offset)
    context.hold()
    node.host.set_clock(0)
    retry("right times on new files", times_are_right)


def split(context: FaultContext) -> None:
    before = context.cluster.shards()

    def attempt() -> None:
        if len(context.cluster.shards()) == len(before):
            shard = context.random.choice(before)
            context.log(f"split shard {shard.id}")
            context.cluster.ask(f"shard split {shard.id}")

    retry("a split", attempt)
    context.sometimes_interrupt()


def merge(context: FaultContext) -> None:
    cluster = context.cluster
    while len(cluster.shards()) < 3:
        split(context)
        cluster.wait_healthy()
    pair = context.random.sample([shard.id for shard in cluster.shards()[1:]], 2)
    context.log(f"merge shards {pair[0]} and {pair[1]}")

    def is_merged() -> bool:
        return all(shard.id not in pair for shard in cluster.shards())

    retry("a merge", lambda: is_merged() or cluster.ask(f"shard merge {pair[0]} {pair[1]}"))
    context.sometimes_interrupt()
    retry("the merged shard", lambda: expect(is_merged(), pair))


def move(context: FaultContext) -> None:
    def attempt() -> None:
        shard = context.random.choice(context.cluster.shards())
        source = context.random.choice(shard.members)
        free = [node.id for node in context.cluster.nodes if node.id not in shard.members]
        expect(free, shard)
        context.log(f"move shard {shard.id} from node {source} to node {free[0]}")
        context.cluster.ask(f"shard move {shard.id} {source} {free[0]}")

    retry("a move", attempt)
    context.sometimes_interrupt()


def lose_log(context: FaultContext) -> None:
    folders = context.variant([["log", "state"], ["log"]])
    node = context.victim(f"lose {' and '.join(folders)}")
    node.kill()
    for folder in folders:
        shutil.rmtree(node.data / folder)
    node.launch()


def flip_bit(context: FaultContext) -> None:
    node = context.victim("flip a bit in the log")
    context.hold()
    node.kill()
    files = [file for file in node.raft_log_files() if file.stat().st_size]
    if not files:
        raise HarnessError(f"{node} has no log file to damage")
    content = bytearray(files[-1].read_bytes())
    # A new file of the log ends with padding.
    offset = context.random.randrange(len(content.rstrip(b"\xff")) or 1)
    content[offset] ^= 1 << context.random.randrange(8)
    files[-1].write_bytes(content)
    context.log(f"  byte {offset} of {len(content)} in {files[-1].name}")
    node.launch()


def slow_store(context: FaultContext) -> None:
    share = context.variant([0.5, 1.0, 0.1])
    context.log(f"hold {share:.0%} of the requests to the store")
    # The number of requests varies, and must not change what the seed chooses later.
    random = Random(context.random.random())
    objects = context.cluster.objects
    held = hold_opens(objects, context.hold_seconds, lambda: random.random() < share)
    context.log(f"  {held} were held")
    context.cluster.check_alive()


def _can_restart_mounts(context: FaultContext, action: str) -> bool:
    if [int(part) for part in re.findall(r"\d+", os.uname().release)[:2]] < RESENDING_KERNEL:
        context.log(f"{action}: skipped, because this kernel cannot resend requests")
        return False
    return True


def _mounts_to_restart(context: FaultContext, action: str) -> Iterator[Mount]:
    if not _can_restart_mounts(context, action):
        return
    for _ in range(MOUNT_RESTARTS):
        time.sleep(context.random.uniform(0, context.hold_seconds / MOUNT_RESTARTS))
        point = context.random.choice(context.points)
        context.log(f"{action}: the worker of {point.name}")
        yield context.cluster.mounts[point]


def replace_mount(context: FaultContext) -> None:
    for mount in _mounts_to_restart(context, "replace"):
        context.cluster.program.run("mount", "--replace", mount.point)


def kill_mount(context: FaultContext) -> None:
    for mount in _mounts_to_restart(context, "kill"):
        mount.crash()


def _start_appender(path: Path, data: bytes) -> subprocess.Popen[bytes]:
    """Returns once the data is written. The file stays open until the program's input ends."""
    size_bytes = path.stat().st_size + len(data)
    pipe = subprocess.PIPE
    command = ["tee", "--append", str(path)]
    program = subprocess.Popen(command, stdin=pipe, stdout=subprocess.DEVNULL, stderr=pipe)
    assert program.stdin
    program.stdin.write(data)
    program.stdin.flush()
    retry("the write", lambda: expect(path.stat().st_size >= size_bytes, path))
    return program


def kill_writer(context: FaultContext) -> None:
    """A mount loses its unsaved bytes. Another mount can rename the file only if it is whole."""
    if not _can_restart_mounts(context, "kill a writer"):
        return
    writer = context.random.choice(context.cluster.members)
    content = context.random.randbytes(context.variant([1 << 20, 100, 100_000]))
    context.log(f"kill the worker of {writer.point.name} with {len(content)} unsaved bytes")
    probe = context.points[0] / "unsaved-probe"
    probe.touch()
    with _start_appender(writer.point / probe.name, content) as program:
        writer.crash_and_lose_buffers()
    try:
        probe = probe.rename(probe.with_suffix(".published"))
    except OSError as error:
        if error.errno != errno.EIO or program.returncode == 0:
            raise
        context.log("  the file is damaged, and is not renamed")
    else:
        if probe.read_bytes() != content:
            raise HarnessError("a file that has lost bytes was renamed")
    probe.unlink()


def long_outage(context: FaultContext) -> None:
    """The members append equal lines, and then get no answer for longer than a session."""
    cluster = context.cluster
    context.log(f"cut all members off the nodes for {BEYOND_A_SESSION_SECONDS} s")
    probe = context.points[0] / "outage-probe"
    probe.touch()
    line = b"loss 0.5\n"
    nodes = [node.host.ip for node in cluster.nodes]
    with ExitStack() as programs:
        for member in cluster.members:
            programs.enter_context(_start_appender(member.point / probe.name, line))
        for member in cluster.members:
            member.host.cut(nodes, incoming=True, outgoing=context.variant([False, True]))
        time.sleep(BEYOND_A_SESSION_SECONDS)
        for member in cluster.members:
            member.host.reconnect()
    if probe.read_bytes() != line * len(cluster.members):
        raise HarnessError(f"appends are lost or repeated: {probe.read_bytes()!r}")
    probe.unlink()


def fail_member(context: FaultContext) -> None:
    member = context.random.choice(context.cluster.members)
    action = context.variant(["kill", "pause", "cut", "damage"])
    context.log(f"{action} {member.point.name} of the cache group")
    if action == "kill":
        member.kill()
        context.hold()
        member.start()
    elif action == "pause":
        member.pause()
        context.hold()
        member.resume()
    elif action == "cut":
        member.host.cut([CLIENT_IP], incoming=True, outgoing=True)
        context.hold()
        member.host.reconnect()
    else:
        for piece in member.cache.glob("*/pieces/*/*"):
            with suppress(FileNotFoundError), piece.open("r+b") as file:
                file.seek(context.random.randrange(piece.stat().st_size or 1))
                file.write(b"damage")
        context.hold()


def lose_staging(context: FaultContext) -> None:
    """A member closes a file while the store hangs, and is then lost with its staging folder."""
    cluster = context.cluster
    writer = context.random.choice(cluster.members)
    content = context.random.randbytes(STAGED_BYTES)
    with ThreadPoolExecutor(1) as pool:
        held = pool.submit(hold_opens, cluster.objects, context.hold_seconds, lambda: True)
        (writer.point / "staged-probe").write_bytes(content)
        writer.kill()
        lost = [segment.name for segment in writer.staging.glob("*/*/*")]
        shutil.rmtree(writer.staging)
        context.log(f"lose {writer.point.name} with {len(lost)} staged segments")
        held.result()
    probe = context.points[0] / "staged-probe"
    cluster.program.run("flush", probe)
    if probe.read_bytes() != content:
        raise HarnessError("a file that was closed with two copies has other bytes")
    probe.unlink()
    # The collector removes the file of an interrupted upload only when it is old.
    for name in lost:
        for unfinished in cluster.objects.glob(f"*/??/{name}#*"):
            os.utime(unfinished, (0, 0))
    writer.start()


# The first round has this order: a drain while there is one shard, the rest with two.
FAULTS: dict[str, Callable[[FaultContext], None]] = {
    "drain": drain,
    "split": split,
    "lose-staging": lose_staging,
    "member": fail_member,
    "kill": kill,
    "pause": pause,
    "cut": cut,
    "clock": move_clock,
    "fill": fill,
    "move": move,
    "merge": merge,
    "lose-log": lose_log,
    "flip-bit": flip_bit,
    "replace": replace,
    "replace-mount": replace_mount,
    "kill-mount": kill_mount,
    "kill-writer": kill_writer,
    "long-outage": long_outage,
    "slow-store": slow_store,
    "kill-all": kill_all,
}
