"""The stored data of a release: its files, how it is unpacked, and its comparison with a mount."""

import shutil
from dataclasses import dataclass
from pathlib import Path

from soak.sandbox import tool
from soak.waiting import expect, retry

from . import manifest, storm
from .content import SNAPSHOTS
from .deployment import Deployment, OneNode, ThreeNodes
from .jobs import ROOT, require
from .program import Program

ARCHIVE = "data.tar.zst"
# The folder of the data of three nodes, inside that of the release.
CLUSTER_FOLDER = "cluster"
# The nodes record the path of their store, so they are always opened where they were written.
CLUSTER_PATH = ROOT / "cluster"
CLIENT_FLAGS = (
    *("--local-cache", CLUSTER_PATH / "cache"),
    *("--staging", CLUSTER_PATH / "staging"),
)
# Paths in the tree of the cluster.
CACHED_FILE = "cached/current"
STAGED_DIRECTORY = "staged"
FRAGMENTED_DIRECTORY = "proj/fragmented"
# One mount held a lock on the first file, and two mounts on the second.
LOCKED_FILES = ("locked/by-one", "locked/by-two")


@dataclass(frozen=True)
class StoredData:
    folder: Path

    @property
    def is_cluster(self) -> bool:
        return self.folder.name == CLUSTER_FOLDER

    def unpack(self, program: Program) -> Deployment:
        """Replaces an earlier copy. The folder of one node is not where it was written."""
        kind, path = (ThreeNodes, CLUSTER_PATH) if self.is_cluster else (OneNode, ROOT / "unpacked")
        if path.exists():
            shutil.rmtree(path)
        path.mkdir()
        tool("tar", "-C", path, "-xf", self.folder / ARCHIVE)
        return kind(path, program)

    def start(self, deployment: Deployment) -> None:
        """Starts it. The mount of a cluster gets the stored folders of the client."""
        deployment.launch()
        deployment.wait_ready()
        if isinstance(deployment, ThreeNodes):
            deployment.mount(deployment.point, *CLIENT_FLAGS)

    def compare(self, root: Path) -> int:
        """Compares the tree and its snapshots with the manifests. Returns the number of names."""
        tree = manifest.load(self.folder / "tree.jsonl")
        skipped = storm.DIRECTORIES if self.is_cluster else ()
        manifest.require_equal("the tree", tree, manifest.scan(root, skipped))
        if self.is_cluster:
            storm.check(root, manifest.load(self.folder / "renamed.jsonl"))
        return len(tree) + self.compare_snapshots(root)

    def compare_snapshots(self, root: Path) -> int:
        count = 0
        for name in SNAPSHOTS:
            expected = manifest.load(self.folder / f"snapshot-{name}.jsonl")
            found = manifest.scan(root / "proj/.snap" / name)
            manifest.require_equal(f"the snapshot {name}", expected, found)
            count += len(expected)
        return count


def require_schedules(program: Program, root: Path) -> None:
    """The schedule of `proj` and the trash of the clone are as they were set."""
    schedules = program.ask("snapshot", "schedule", root / "proj")["schedules"]
    found = [(schedule["every"], schedule["keep"]) for schedule in schedules]
    require(found == [(3600, 24)], f"the schedules of proj are {schedules}")
    program.run("trash", "list", root / "clone-of-a")


def wait_until_nothing_is_staged(deployment: Deployment) -> None:
    def attempt() -> None:
        staged = deployment.ask("status")["staged"]
        expect(staged == [], f"bytes are only on {staged}")

    retry("the upload of the staged files", attempt)
