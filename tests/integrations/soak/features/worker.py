"""The life of the feature worker: set up the tenants, take steps, and delete everything."""

import contextlib
import os
import pickle
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

from harness.deployment import Deployment
from harness.process import Mount
from harness.program import NEAR_STORE
from harness.waiting import HarnessError, expect

from ..journal import Change
from . import choices, file_steps, oracle, snapshot_steps, tree_steps
from .choices import NoChoiceError
from .driver import Driver, View
from .model import FIXED, TENANTS, TOPS, Settings, parent_of, usage_of
from .oracle import OK

# Each kind of step, with its weight.
STEPS: dict[str, tuple[Callable[[Driver], None], int]] = {
    "unpack": (file_steps.unpack, 2),
    "write": (file_steps.write, 2),
    "link": (file_steps.add_link, 2),
    "checkpoint": (file_steps.checkpoint, 2),
    "limits": (tree_steps.set_limits, 4),
    "move": (tree_steps.move, 5),
    "remove": (tree_steps.remove, 3),
    "remove-in-use": (tree_steps.remove_in_use, 1),
    "snapshot": (snapshot_steps.snapshot, 2),
    "clone": (snapshot_steps.clone, 2),
    "thin": (snapshot_steps.thin, 1),
    "restore": (snapshot_steps.restore, 2),
    "trash": (snapshot_steps.trash, 2),
}
# The other mounts treat the store as far, and so commit small files through the log.
NEAR_MOUNT = "blue"
# Bounds the tree, and with it the time of a comparison.
NAMES_MAX = 60
# Some kinds of steps find nothing to work on in some trees.
CHOICES_MAX = 20


class FeatureWorker:
    """Works below the top-level directories `TOPS`, through three mounts of its own."""

    interval_seconds, burst = 0.5, 1

    def __init__(
        self, deployment: Deployment, seed: int, kinds: list[str], *, has_faults: bool
    ) -> None:
        self._deployment = deployment
        self._kinds = kinds
        self._mounts: list[Mount] = []
        folder = deployment.folder
        log = folder / "features.txt"
        log.write_text("")
        random = Random(f"{seed} features")
        admin = folder / "admin"
        self.driver = Driver(deployment.program, admin, random, log, has_faults=has_faults)

    def _mount(self, name: str, *flags: str) -> Path:
        point = self._deployment.folder / name
        env = NEAR_STORE if name == NEAR_MOUNT else None
        self._mounts.append(self._deployment.mount_at(point, *flags, env=env))
        return point

    def unmount(self) -> None:
        while self._mounts:
            self._mounts.pop().stop()
        self.driver.views = [self.driver.admin]

    def set_up(self) -> None:
        """Makes trees and snapshots first, and then gives some of them to tenants."""
        driver = self.driver
        deferring = driver.random.choice(["admin", *TENANTS])
        driver.log(f"set up; {deferring} has --async-names")
        flags = {deferring: ["--async-names"]}
        self._mount("admin", *flags.get("admin", []))
        for path in FIXED:
            (driver.admin / path).mkdir()
        for path in ("plain", *TENANTS.values()):
            file_steps.fill(driver, driver.admin, choices.new_path(driver, path, "d"))
        inner = [path for path in driver.tree.directories if parent_of(path) not in ("", *FIXED)]
        for path in (driver.random.choice(inner), choices.directory(driver)):
            if choices.chance(driver, 0.6):
                snapshot_steps.make_snapshot(driver, path)
        # The verb spends most of its time waiting for the count.
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._create_tenant, TENANTS))
        for root in TENANTS.values():
            tree = driver.tree.with_hidden_snapshots(root)
            driver.tree = tree.with_settings(root, Settings(choices.WIDE_BYTES))
        for name in TENANTS:
            point = self._mount(name, f"--tenant={name}", *flags.get(name, []))
            driver.views.append(View(point, name))
        for path, snapshot in driver.tree.snapshots():
            view = driver.views_of(path)[-1]
            if view.tenant and snapshot.name in os.listdir(view / path / ".snap"):
                raise HarnessError(f"{view} sees the snapshot {snapshot.name} from before its time")
        driver.compare()

    def _create_tenant(self, name: str) -> None:
        settings = [f"--root=/{TENANTS[name]}", f"--bytes={choices.WIDE_BYTES}"]
        self._deployment.program.run("tenant", "create", name, *self._deployment.meta, *settings)

    def take_step(self) -> str:
        """Takes a random step, compares, and returns its kind."""
        driver = self.driver
        weights = [STEPS[kind][1] for kind in self._kinds]
        for _ in range(CHOICES_MAX):
            [kind] = driver.random.choices(self._kinds, weights)
            if len(driver.tree.nodes) > NAMES_MAX:
                kind = driver.random.choice(["remove", "remove", "remove", "snapshot"])
            driver.log(kind)
            try:
                STEPS[kind][0](driver)
                driver.compare()
            except NoChoiceError:
                continue
            except (HarnessError, OSError) as error:
                raise HarnessError(f"step {kind}: {error}") from error
            return kind
        return "idle"

    def step(self) -> Change:
        """A step of the load, in a process of its own. The model is its journal."""
        kind = self.take_step()
        state = (self.driver.tree, self.driver.outcomes)
        self._model_file().write_bytes(pickle.dumps(state))
        return Change(f"feature-{kind}")

    def _model_file(self) -> Path:
        return self._deployment.folder / "features.pickle"

    def load_model(self) -> None:
        """Takes over the model from the process of the load, after its last step."""
        self.driver.tree, self.driver.outcomes = pickle.loads(self._model_file().read_bytes())

    def delete_everything(self) -> None:
        """Empties the whole file system, first down to the files with holes.

        The segments of refused writes stay as long as their mounts, so those must have ended.
        """
        driver = self.driver
        driver.log("delete everything")
        root = self._mount("admin")
        oracle.check_tree(root, driver.tree)
        driver.compare_settings()
        self._check_quotas()
        for path, snapshot in driver.tree.snapshots():
            snapshot_steps.delete_snapshot(driver, path, snapshot)
        for name in set(os.listdir(root)) - set(TOPS):
            shutil.rmtree(root / name)
        for path, file in driver.tree.files.items():
            if file.charged_bytes == len(file.content):
                file_steps.unlink(driver, driver.admin, path)
        if driver.tree.files:
            driver.log("repack")
            self._collect(usage_of(driver.tree.nodes).bytes)
            oracle.check_nodes("the repacked tree", oracle.scan_tops(root), driver.tree.nodes)
        driver.log("delete the tenants and the rest")
        for name in TENANTS:
            self._delete_tenant(name)
        for top in TOPS:
            shutil.rmtree(root / top)
        self.unmount()
        driver.log("empty the store")
        # A process that ends during an upload leaves a file that `gc` deletes after an hour.
        objects = self._deployment.objects
        for unfinished in [*objects.glob("*/??/*#*"), *objects.glob("*/probe-*")]:
            with contextlib.suppress(FileNotFoundError):
                os.utime(unfinished, (0, 0))
        self._collect(0)
        driver.wait("an empty file system", self._expect_no_inodes)
        self._check_quotas()

    def _delete_tenant(self, name: str) -> None:
        def attempt() -> None:
            words = ["tenant", "delete", name, *self._deployment.meta, "--keep-root"]
            outcome = self.driver.verb(*words)
            expect(outcome == OK, outcome)

        self.driver.wait(f"the deletion of the tenant {name}", attempt)

    def _collect(self, live_bytes: int) -> None:
        def attempt() -> None:
            self.driver.ask("gc", "--include-silent-mounts", *self._deployment.meta)
            oracle.expect_small_store(self._deployment.objects, live_bytes)

        self.driver.wait("`pando gc` to free the store", attempt)

    def _expect_no_inodes(self) -> None:
        report = self._deployment.ask("fsck")
        if not report["clean"]:
            raise HarnessError(f"fsck: {report}")
        if report["inodes"] != 1:
            self.driver.ask("gc", "--include-silent-mounts", *self._deployment.meta)
        expect(report["inodes"] == 1, f"fsck counts {report['inodes']} inodes")

    def _check_quotas(self) -> None:
        report = self._deployment.ask_until_answered("quota check")
        if not report["clean"]:
            raise HarnessError(f"quota check: {report}")
