"""`install`, or one of `test`, `workers` and `bench`, in the environment that `install` made."""

import os
import sys
from pathlib import Path

from . import environment

HERE = Path(__file__).parent
PYTEST = ["-m", "pytest", "-q", "-p", "no:cacheprovider"]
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
    os.execv(python, [python, "-P", *COMMANDS[sys.argv[1]], *sys.argv[2:]])
