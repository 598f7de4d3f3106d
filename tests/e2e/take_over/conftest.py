"""One server for all tests. Each test has a directory and a mount of its own."""

import tempfile
from contextlib import ExitStack
from pathlib import Path

import harness
import pytest

from .support import replace


@pytest.fixture(scope="session")
def up():
    with harness.up("--sync-names") as started:
        yield started
        harness.run("fsck", started.address)


@pytest.fixture
def other(up):
    """The test's directory, through another mount."""
    return Path(tempfile.mkdtemp(dir=up.mount))


@pytest.fixture
def start(up, other):
    with ExitStack() as stack:

        def start_mount(*flags, env=None):
            mount = stack.enter_context(up.mount_service(*flags, below=f"/{other.name}", env=env))
            # pytest shows the log if the test has failed.
            stack.callback(lambda: print(mount.output()))
            return mount

        yield start_mount


@pytest.fixture
def mount(start):
    return start()


@pytest.fixture(params=[replace, harness.Mount.crash], ids=["replace", "crash"])
def restart(request):
    return request.param
