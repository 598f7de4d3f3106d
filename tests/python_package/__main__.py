"""`install`, or one of `test`, `workers` and `bench`, in the environment that `install` made."""

import os
import subprocess
import sys
from pathlib import Path

from . import environment

HERE = Path(__file__).parent
PYTEST = ["-m", "pytest", "-q", "-p", "no:cacheprovider"]
# Importing PyTorch takes seconds, so its tests run beside the others.
TORCH_TESTS = ["test_torch.py", "test_examples.py"]
# These are slow, because each name is synced. They run when test_fsspec.py is named.
SLOW_TESTS = "process and (TestCopy or TestGet or TestPut)"
COMMANDS = {
    "test": PYTEST,
    "workers": ["-m", "python_package.workers"],
    "bench": ["-m", "python_package.bench"],
}

if sys.argv[1] == "install":
    environment.install()
else:
    python = str(environment.python())
    # Compiled modules save seconds in each process, but must stay out of the checkout.
    os.environ["PYTHONPYCACHEPREFIX"] = str(environment.home() / "compiled")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ["PANDO_BIN"] = os.path.abspath(os.environ["PANDO_BIN"])
    os.chdir(HERE)
    if sys.argv[1:] == ["test"]:
        others = [*(f"--ignore={name}" for name in TORCH_TESTS), "-k", f"not ({SLOW_TESTS})"]
        groups = (TORCH_TESTS, others)
        runs = [subprocess.Popen([python, "-P", *PYTEST, *group]) for group in groups]
        statuses = [run.wait() for run in runs]
        sys.exit(any(statuses))
    os.execv(python, [python, "-P", *COMMANDS[sys.argv[1]], *sys.argv[2:]])
