"""Writes the stored data and the lists of a release with that release's program."""

import contextlib
import fcntl
import os
import re
import shutil
import struct
import sys
from collections.abc import Iterator
from pathlib import Path

from soak.sandbox import tool
from soak.waiting import SoakError, expect, retry

from . import content, manifest, stored, storm
from .deployment import Deployment, OneNode, ThreeNodes
from .jobs import ROOT, require, say
from .program import Program
from .stored import CLUSTER_PATH, StoredData

FRAGMENTED_FILES = 80
# An inode number is a slot and a sequence number.
SEQUENCE_BITS = 44
CACHED_BYTES = 300_000
STAGED_SIZES = (20_000, 300_000, 3_000_000)
STORMS_MAX = 20
# A leader logs one of these for a change that it finds decided, but not completed, in its state.
HALF_DONE_LINE = re.compile("had lost its coordinator|finished by another leader")
HALF_DONE_MIN = 2
# The space that a server reserves for a full disk. It makes the file again.
NOT_STORED = "RESERVE"


def lists(path: str, release: str) -> None:
    """Writes those of the version, the flags and the interface that the release lacks."""
    commands = {
        "VERSION": [path, "--version"],
        "flags.tsv": [sys.executable, "-BPm", "compat.flags", path],
        "interface.tsv": [sys.executable, "-BPm", "compat.interface", path],
    }
    for name, command in commands.items():
        if not Path(release, name).exists():
            Path(release, name).write_text(tool(*command))


def one_node(path: str, release: str) -> None:
    node, result = OneNode(ROOT / "written", Program(path)), ROOT / "result"
    result.mkdir()
    node.create()
    write_early(node, result)
    node.start()
    with only_in_the_log(node):
        content.write_late(node.point)
        manifest.save(manifest.scan(node.point), result / "tree.jsonl")
        node.kill()
    pack(node, result)
    reopen(StoredData(result), node.program).stop()
    publish(result, Path(release))


def three_nodes(path: str, release: str) -> None:
    cluster, result = ThreeNodes(CLUSTER_PATH, Program(path)), ROOT / "result/cluster"
    result.mkdir(parents=True)
    cluster.create()
    write_early(cluster, result)
    early = CLUSTER_PATH.rename(ROOT / "early")
    for attempt in range(1, STORMS_MAX + 1):
        tool("cp", "-a", early, CLUSTER_PATH)
        write_until_killed(cluster, result)
        pack(cluster, result)
        count = count_half_done(StoredData(result), cluster.program)
        say(f"kill {attempt} left {count} renames that are decided and not completed")
        if count >= HALF_DONE_MIN:
            publish(result, Path(release, stored.CLUSTER_FOLDER))
            return
        shutil.rmtree(CLUSTER_PATH)
    raise SoakError(f"no kill left {HALF_DONE_MIN} renames half done")


def write_early(deployment: Deployment, result: Path) -> None:
    """Writes the changes that reach the state's files, and stops the servers."""
    root = deployment.point
    content.write_every_kind(root)
    content.write_across_shards(root)
    if isinstance(deployment, ThreeNodes):
        write_fragmented(deployment)
    content.write_history(root, deployment.program)
    for name in content.SNAPSHOTS:
        manifest.save(manifest.scan(root / "proj/.snap" / name), result / f"snapshot-{name}.jsonl")
    deployment.stop()


def write_fragmented(cluster: ThreeNodes) -> None:
    directory = cluster.point / stored.FRAGMENTED_DIRECTORY
    directory.mkdir()
    for number in range(FRAGMENTED_FILES // 2):
        content.write(directory / f"before-{number}", number)
    cluster.ask_until_answered(f"shard fragment /{stored.FRAGMENTED_DIRECTORY}")
    names = [directory / f"after-{number}" for number in range(FRAGMENTED_FILES // 2)]
    for name in names:
        content.write(name, 100)
    # A new file gets its inode in the slot of its fragment.
    slots = {name.stat().st_ino >> SEQUENCE_BITS for name in names}
    require(len(slots) > 1, f"{directory} is not fragmented")


@contextlib.contextmanager
def only_in_the_log(deployment: Deployment) -> Iterator[None]:
    """Requires that the state has table files, and that the block adds none."""
    before = set(deployment.folder.glob("**/state/*.sst"))
    require(before, "the stop has not written the state")
    yield
    added = set(deployment.folder.glob("**/state/*.sst")) - before
    require(not added, f"the last changes have reached the state: {added}")


def write_until_killed(cluster: ThreeNodes, result: Path) -> None:
    cluster.start()
    cluster.wait_healthy()
    root = cluster.point
    with only_in_the_log(cluster), contextlib.ExitStack() as held:
        content.write_late(root)
        (root / stored.STAGED_DIRECTORY).mkdir()
        flags = (*stored.CLIENT_FLAGS, "--staged", f"/{stored.STAGED_DIRECTORY}")
        client = cluster.mount(ROOT / "client", *flags).point
        fill_cache(root, client)
        hold_locks([root, client], held)
        points = [cluster.mount(ROOT / f"storm{number}").point for number in range(storm.MOUNTS)]
        tree = manifest.scan(root)
        stage(cluster, client, held)
        # Only the staging mount can read these files.
        staged = stored.STAGED_DIRECTORY
        tree[staged] = manifest.describe(client / staged)
        tree |= {f"{staged}/{name}": each for name, each in manifest.scan(client / staged).items()}
        renames = storm.Storm(points)
        cluster.kill()
    manifest.save(tree, result / "tree.jsonl")
    manifest.save(renames.acknowledged(), result / "renamed.jsonl")


def fill_cache(root: Path, client: Path) -> None:
    """Leaves a current copy, an outdated one of the same size, and a part of a file."""
    (root / "cached").mkdir()
    for name in (stored.CACHED_FILE, "cached/outdated"):
        content.write(root / name, CACHED_BYTES)
        (client / name).read_bytes()

    def copies_are_whole() -> None:
        copies = list(CLUSTER_PATH.glob(f"cache/*/*-{CACHED_BYTES:x}"))
        expect(len(copies) == 2, copies)

    retry("copies in the cache", copies_are_whole)
    content.write(root / "cached/outdated", CACHED_BYTES, "second")
    with (client / "proj/size-5000001").open("rb", buffering=0) as file:
        file.read(100)


def hold_locks(points: list[Path], held: contextlib.ExitStack) -> None:
    """Takes file locks, and keeps an unlinked file open."""

    def keep_open(path: Path) -> int:
        descriptor = os.open(path, os.O_RDWR)
        # Closing fails when the mount is dead.
        held.enter_context(contextlib.suppress(OSError))
        held.callback(os.close, descriptor)
        return descriptor

    by_one, by_two = stored.LOCKED_FILES
    (points[0] / "locked").mkdir()
    for name in (by_one, by_two, "locked/unlinked"):
        content.write(points[0] / name, 20_000)
    keep_open(points[0] / "locked/unlinked")
    (points[0] / "locked/unlinked").unlink()
    # Open file description locks, because reading the tree closes other descriptors of the files.
    fcntl.flock(keep_open(points[0] / by_one), fcntl.LOCK_EX)
    for number, point in enumerate(points):
        descriptor = keep_open(point / by_two)
        fcntl.flock(descriptor, fcntl.LOCK_SH)
        lock_range(descriptor, 100 * number, 100)


def lock_range(descriptor: int, start: int, length: int) -> None:
    lock = struct.pack("hhqqi", fcntl.F_WRLCK, os.SEEK_SET, start, length, 0)
    fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, lock + bytes(4))


def stage(cluster: ThreeNodes, client: Path, held: contextlib.ExitStack) -> None:
    """Writes files whose bytes stay on the staging disk, because the store is read-only."""
    tool("mount", "-n", "--bind", "-o", "ro", cluster.objects, cluster.objects)
    held.callback(tool, "umount", "-nl", cluster.objects)
    for size in STAGED_SIZES:
        content.write(client / stored.STAGED_DIRECTORY / f"size-{size}", size)
    require(cluster.ask_until_answered("status")["staged"], "the servers know of no staged bytes")


def pack(deployment: Deployment, result: Path) -> None:
    names = sorted(os.listdir(deployment.folder))
    options = ["--numeric-owner", "--sort=name", f"--exclude={NOT_STORED}", "-I", "zstd -19 --long"]
    tool("tar", "-C", deployment.folder, *options, "-cf", result / stored.ARCHIVE, *names)


def reopen(data: StoredData, program: Program) -> Deployment:
    """Requires that the program that wrote the data finds what the manifests say."""
    deployment = data.unpack(program)
    data.start(deployment)
    data.compare(deployment.point)
    deployment.fsck()
    return deployment


def count_half_done(data: StoredData, program: Program) -> int:
    """Opens a copy, and counts the changes of several shards that its leaders have to complete."""
    os.environ["PANDO_LOG"] = "error,pando_metaserver=info"
    cluster = reopen(data, program)
    stored.wait_until_nothing_is_staged(cluster)
    servers = list(cluster.servers.values())
    cluster.stop()
    del os.environ["PANDO_LOG"]
    return sum(len(HALF_DONE_LINE.findall(server.output())) for server in servers)


def publish(result: Path, folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    for file in result.iterdir():
        shutil.copyfile(file, folder / file.name)
    say(f"{(folder / stored.ARCHIVE).stat().st_size} bytes in {folder / stored.ARCHIVE}")
