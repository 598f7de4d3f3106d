"""The Python test suites, and the one command that runs them.

usage: python3 -BP -m harness.suites SUITE [PYTEST ARGS]
       python3 -BP -m harness.suites --install SUITE...

Set PYTHONPATH to the checkout and its tests/, PANDO_CACHE to the folder for installed libraries,
and PANDO_BIN to the program. Node ids are relative to the checkout, and replace the suite's files.
The exit code is pytest's. `--install` also makes the wheel, if a suite needs it and its module
is built: that step asks cargo for the licences, and so should run as the user who builds.
"""

import enum
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from package.shell import CHECKOUT
from package.wheel import LIBRARY

from . import libraries

MEMORY_FOLDER = "/dev/shm"
# With less, as in a container, the suites work on disk.
MEMORY_FREE_BYTES_MIN = 4 << 30


class Tier(enum.Enum):
    """The command that includes a suite."""

    CORE = "./dev test"
    INTEGRATIONS = "./dev test integrations"
    ON_REQUEST = "./dev test SUITE"


@dataclass(frozen=True)
class PythonSuite:
    # Relative to the checkout.
    files: tuple[str, ...]
    # Keys of `libraries.GROUPS`, besides pytest.
    groups: tuple[str, ...] = ()
    needs_program: bool = True
    # The native Python module beside the program.
    needs_module: bool = False
    needs_root: bool = True
    # Part of CI.
    is_default: bool = True
    # Its temporary folders are in memory, because it would mostly wait for fsync. Suites that test
    # local caches stay on the disk, whose behaviour they need.
    in_memory: bool = False
    # A Python module that makes namespaces, and runs its arguments in them as a command.
    wrapper: str | None = None

    @property
    def tier(self) -> Tier:
        if not self.is_default:
            return Tier.ON_REQUEST
        is_e2e = all(file.startswith("tests/e2e/") for file in self.files)
        return Tier.CORE if is_e2e or not self.needs_program else Tier.INTEGRATIONS


def _files(*patterns: str, without: tuple[str, ...] = ()) -> tuple[str, ...]:
    paths = (path for pattern in patterns for path in sorted(CHECKOUT.glob(pattern)))
    names = (str(path.relative_to(CHECKOUT)) for path in paths)
    return tuple(name for name in names if name not in without)


_TORCH_FILES = _files(
    "tests/integrations/python_package/test_torch*.py",
    "tests/integrations/python_package/test_dcp.py",
    "tests/integrations/python_package/test_examples.py",
    "tests/integrations/insight/test_libraries.py",
)

SUITES: dict[str, PythonSuite] = {
    "checks": PythonSuite(
        _files(
            *(f"tests/{tool}/test_*.py" for tool in ("compat", "runner", "harness")),
            "tests/integrations/soak/test_*.py",
            "benches/*/test_*.py",
        ),
        needs_program=False,
        needs_root=False,
    ),
    "manual-checks": PythonSuite(_files("tests/manual/test_*.py")),
    "package": PythonSuite(
        _files("package/test_*.py"), groups=("zig",), needs_module=True, needs_root=False
    ),
    "container": PythonSuite(
        _files("tests/integrations/container/test_*.py"), wrapper="integrations.container"
    ),
    "take-over": PythonSuite(_files("tests/e2e/take_over/test_*.py")),
    "outages": PythonSuite(_files("tests/e2e/outages/test_*.py")),
    "workers": PythonSuite(_files("tests/e2e/workers/test_*.py"), in_memory=True),
    "shared-files": PythonSuite(_files("tests/e2e/sharing/test_*.py")),
    "costs": PythonSuite(_files("tests/e2e/costs/test_*.py"), in_memory=True),
    "recovery": PythonSuite(_files("tests/e2e/recovery/test_*.py"), in_memory=True),
    "virtio": PythonSuite(("tests/integrations/virtio/test_device.py",)),
    "import": PythonSuite(_files("tests/integrations/imports/test_*.py")),
    "gateway": PythonSuite(
        _files("tests/integrations/gateway/test_*.py"), groups=("boto3",), in_memory=True
    ),
    "cache-group": PythonSuite(
        _files("tests/e2e/cache_group/test_*.py"), groups=("boto3",), in_memory=True
    ),
    "alerts": PythonSuite(
        _files("tests/integrations/alerts/test_*.py"), groups=("boto3",), wrapper="harness.isolated"
    ),
    "slurm": PythonSuite(_files("tests/integrations/slurm/test_*.py"), wrapper="harness.isolated"),
    "csi": PythonSuite(
        _files("tests/integrations/csi/test_*.py"),
        groups=("grpc", "yaml"),
        wrapper="harness.isolated",
    ),
    "dashboard": PythonSuite(
        _files("tests/integrations/dashboard/test_*.py"),
        groups=("playwright",),
        wrapper="harness.isolated",
    ),
    "insight": PythonSuite(
        _files("tests/integrations/insight/test_*.py", without=_TORCH_FILES),
        groups=("mcp",),
        in_memory=True,
    ),
    "python": PythonSuite(
        _files("tests/integrations/python_package/test_*.py", without=_TORCH_FILES),
        groups=("fsspec", "numpy"),
        in_memory=True,
        needs_module=True,
    ),
    "torch": PythonSuite(
        _TORCH_FILES, groups=(*libraries.TORCH_GROUPS, "formats"), needs_module=True, in_memory=True
    ),
    "guests": PythonSuite(("tests/integrations/virtio/test_guests.py",), is_default=False),
    "kubernetes": PythonSuite(
        _files("tests/integrations/kubernetes/test_*.py"),
        is_default=False,
        wrapper="harness.isolated",
    ),
}


def _refuse(problem: str) -> NoReturn:
    print(problem, file=sys.stderr)
    # The code that pytest has for a wrong command line.
    sys.exit(4)


def _find(name: str) -> PythonSuite:
    if name not in SUITES:
        _refuse(f"there is no suite '{name}'; name one of: {', '.join(SUITES)}")
    return SUITES[name]


def _has_module() -> bool:
    program = os.environ.get("PANDO_BIN")
    return bool(program and Path(program).with_name(LIBRARY).exists())


def _install(suite: PythonSuite) -> list[Path]:
    """Returns further folders for the module path."""
    libraries.install(["pytest", *suite.groups])
    imports_pando = any(
        file.startswith("tests/integrations/python_package/") for file in suite.files
    )
    if imports_pando and _has_module():
        return [libraries.install_wheel()]
    return []


def _missing_precondition(suite: PythonSuite) -> str | None:
    if suite.needs_root and os.geteuid() != 0:
        return "needs root"
    if suite.needs_root and not os.path.exists("/dev/fuse"):
        return "needs /dev/fuse"
    return None


def _can_work_in_memory() -> bool:
    if not os.access(MEMORY_FOLDER, os.W_OK):
        return False
    space = os.statvfs(MEMORY_FOLDER)
    has_room = space.f_bavail * space.f_frsize >= MEMORY_FREE_BYTES_MIN
    return has_room and not space.f_flag & os.ST_NOEXEC


def _from_callers_folder(argument: str) -> str:
    """pytest runs in the checkout, where a report must not land."""
    option, _, path = argument.partition("=")
    if option in ("--junitxml", "--junit-xml") and path:
        return f"{option}={os.path.abspath(path)}"
    return argument


def _run(suite: PythonSuite, arguments: list[str]) -> NoReturn:
    if suite.needs_program and not os.path.isfile(os.environ.get("PANDO_BIN", "")):
        _refuse("this suite tests the program; set PANDO_BIN to its path")
    if suite.needs_module and not _has_module():
        _refuse(f"this suite needs {LIBRARY} beside PANDO_BIN; build the native module")
    variables = libraries.variables(*_install(suite))
    # The plugins that come with the libraries of one suite must not change another.
    variables["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    # Each test chooses its own time-outs.
    variables.pop("PANDO_TIME_SCALE", None)
    if suite.in_memory and _can_work_in_memory():
        variables.setdefault("TMPDIR", MEMORY_FOLDER)
    python = [str(libraries.python()), "-P", "-m"]
    command = [*python, "pytest", "-c", "tests/pytest.ini", f"--rootdir={CHECKOUT}"]
    command += ["-o", f"testpaths={' '.join(suite.files)}"]
    command += map(_from_callers_folder, arguments)
    if reason := _missing_precondition(suite):
        command.append(f"--skip-all={reason}")
    elif suite.wrapper:
        command = [*python, suite.wrapper, *command]
    os.chdir(CHECKOUT)
    os.execve(command[0], command, variables)


def main(arguments: list[str]) -> None:
    if not arguments or arguments[0] in ("-h", "--help"):
        print(f"{__doc__}\nsuites: {', '.join(SUITES)}")
    elif not os.environ.get("PANDO_CACHE"):
        _refuse("set PANDO_CACHE to the folder for installed libraries")
    elif arguments[0] == "--install":
        for name in arguments[1:]:
            _install(_find(name))
    else:
        _run(_find(arguments[0]), arguments[1:])


if __name__ == "__main__":
    main(sys.argv[1:])
