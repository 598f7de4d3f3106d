# mypy: allow-untyped-defs, allow-untyped-calls, allow-untyped-decorators, allow-subclassing-any
# mypy: disable-error-code="import-not-found, var-annotated"
"""One `pando up` for all tests. Each test has a directory of its own, on each transport."""

import gc
import tempfile
from pathlib import Path

import harness
import pando
import pytest


@pytest.fixture(scope="session")
def up():
    with harness.up() as started:
        yield started
        # Ends the sessions that are left while their server still answers.
        gc.collect()


@pytest.fixture
def local(up):
    """The test's directory on the mount."""
    directory = Path(tempfile.mkdtemp(dir=up.mount))
    directory.chmod(0o755)
    return directory


@pytest.fixture(params=["socket", "in process"])
def fs(request, up, local):
    """A connection whose root is `local`."""
    target = local if request.param == "socket" else f"{up.address}/{local.name}"
    with pando.connect(target) as connection:
        assert connection.transport == request.param
        yield connection
