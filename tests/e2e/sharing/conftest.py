import tempfile
from contextlib import ExitStack
from pathlib import Path

import harness
import pytest

FAR = {"PANDO_STORE_DISTANCE": "far"}


@pytest.fixture(scope="module")
def cluster():
    with harness.cluster(nodes=1) as started:
        yield started


@pytest.fixture(scope="module")
def mounts(cluster):
    """The second one sends small files through the log, and the third has no cache."""
    with ExitStack() as stack:
        settings = [((), None), ((), FAR), (("--no-cache",), None)]
        started = [
            cluster.mount_at(cluster.folder / f"mount-{number}", *flags, env=env)
            for number, (flags, env) in enumerate(settings)
        ]
        for mount in started:
            stack.callback(mount.kill)
        yield started


@pytest.fixture
def nodes(mounts):
    """A new directory as each mount shows it. The first mount has its delegation."""
    name = Path(tempfile.mkdtemp(dir=mounts[0].point)).name
    return [mount.point / name for mount in mounts]
