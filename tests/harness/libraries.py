"""The one virtual environment of the Python tests and tools, below `$PANDO_CACHE`.

Libraries come in groups, and a group is installed when it is first needed. Several suites may
start at once, so each change is made under a lock. The wheel of the build under test has a folder
of its own, because runs of different builds share the environment.
"""

import fcntl
import hashlib
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from package.backend import ZIG
from package.shell import CHECKOUT, output
from package.wheel import LIBRARY, wheel

from . import cuda
from .program import program

# pip adds no dependencies, so each list is complete. A library has one version in all groups.
GROUPS = {
    "pytest": "iniconfig==2.3.1 packaging==26.4 pluggy==1.7.0 pygments==2.21.1 pytest==9.2.0",
    "boto3": """
        boto3==1.45.14 botocore==1.45.14 jmespath==1.1.0 python-dateutil==4.0.0 s3transfer==0.19.6
        tzdata==2026.6 urllib3==2.8.1
    """,
    "mcp": """
        annotated-types==0.9.0 anyio==4.17.0 attrs==26.2.0 cffi==2.1.1 click==8.5.1
        cryptography==51.0.1 h11==0.16.0 httpcore2==2.18.5 httpx2==2.18.5 idna==3.22
        jsonschema==4.26.0 jsonschema-specifications==2025.9.1 mcp==2.4.1 mcp-types==2.4.1
        opentelemetry-api==1.46.2 pycparser==3.13 pydantic==2.14.4 pydantic-core==2.50.5
        pyjwt==2.16.0 python-multipart==0.0.38 referencing==0.37.0 rpds-py==2026.9.1
        sse-starlette==5.0.1 starlette==1.11.2 truststore==0.10.5 typing-extensions==4.16.0
        typing-inspection==0.4.5 uvicorn==0.59.1
    """,
    "grpc": "grpcio==1.86.1 grpcio-tools==1.86.1 protobuf==7.37.1 typing-extensions==4.16.0",
    "playwright": "greenlet==3.5.6 playwright==1.66.1 typing-extensions==4.16.0",
    "yaml": "pyyaml==6.0.5",
    "formats": "gguf==0.19.0 pyarrow==27.0.0 safetensors==0.8.0",
    "fsspec": "fsspec==2026.9.0",
    "zig": ZIG,
    "numpy": "numpy==2.4.6",
    "torch": """
        filelock==4.7.0 jinja2==3.1.6 markupsafe==3.0.4 mpmath==1.3.0 networkx==3.6.1
        nvidia-cuda-cupti==13.0.85 nvidia-cuda-runtime==13.0.96 sympy==1.14.0 torch==2.16.0
        typing-extensions==4.16.0
    """,
    "lightning": """
        lightning==2.6.6 lightning-utilities==0.15.3 packaging==26.4 pytorch-lightning==2.6.6
        pyyaml==6.0.5 torchmetrics==1.9.0 tqdm==4.70.2
    """,
}
TORCH_GROUPS = ("fsspec", "numpy", "torch", "lightning")
# Enough for the builds that several checkouts test at the same time.
WHEELS_KEPT = 4


def cache() -> Path:
    return Path(os.environ["PANDO_CACHE"]).absolute()


def home() -> Path:
    return cache() / f"python-{sys.version_info.major}.{sys.version_info.minor}"


def python() -> Path:
    return home() / "venv/bin/python"


def _digest(content: object) -> str:
    return hashlib.sha256(repr(content).encode()).hexdigest()[:16]


def _once(marker: Path, content: str, make: Callable[[], object]) -> None:
    """Calls `make` under the lock, unless `marker` has this content from an earlier call."""

    def is_done() -> bool:
        return marker.exists() and marker.read_text() == content

    if is_done():
        return
    home().mkdir(parents=True, exist_ok=True)
    lock = os.open(home(), os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not is_done():
            marker.unlink(missing_ok=True)
            make()
            marker.write_text(content)
    finally:
        os.close(lock)


def _pip(*words: object) -> None:
    quiet = ("--quiet", "--disable-pip-version-check")
    output(python(), "-m", "pip", "install", *quiet, "--no-compile", *words)


def _install_group(group: str) -> None:
    pins = GROUPS[group].split()
    print(f"installing into {home()}: {' '.join(pins)}", file=sys.stderr)
    _pip("--no-deps", *pins)
    if group == "torch":
        cuda.add_stand_ins(next(home().glob("venv/lib/python3*/site-packages")))


def install(groups: Iterable[str]) -> None:
    venv = home() / "venv"
    create = partial(output, sys.executable, "-m", "venv", "--clear", venv)
    _once(venv / "created", sys.base_prefix, create)
    for group in groups:
        _once(venv / f"group-{group}", GROUPS[group], partial(_install_group, group))


def install_apart(requirements: list[str]) -> Path:
    """For a tool whose libraries conflict with the groups. Returns a folder for the module path."""
    folder = home() / "apart" / _digest(requirements)

    def make() -> None:
        print(f"installing into {folder}: {' '.join(requirements)}", file=sys.stderr)
        _pip("--upgrade", "--target", folder, *requirements)

    _once(folder / "installed", "", make)
    return folder


def install_wheel() -> Path:
    """Installs the wheel of the build under test. Returns a folder for the module path."""
    built = Path(program())
    library = built.with_name(LIBRARY)
    if not library.exists():
        sys.exit(f"there is no {library}; build the native module beside the program")
    inputs = [library, *CHECKOUT.glob("front-ends/python/pando/*"), *CHECKOUT.glob("package/*.py")]
    stamps = sorted((str(path), path.stat().st_mtime_ns) for path in inputs)
    folder = home() / "wheels" / _digest(stamps)

    def make() -> None:
        older = sorted(folder.parent.glob("*"), key=os.path.getmtime, reverse=True)
        for stale in older[WHEELS_KEPT - 1 :]:
            shutil.rmtree(stale, ignore_errors=True)
        version = output(built, "--version").split()[1]
        with tempfile.TemporaryDirectory(prefix="pando-wheel-") as scratch:
            made = wheel(built, version, 1, Path(scratch))
            _pip("--no-deps", "--upgrade", "--target", folder, made)
            shutil.copyfile(made, folder / "pando.whl")

    _once(folder / "installed", "", make)
    return folder


def variables(*module_folders: Path) -> dict[str, str]:
    """The environment variables for a process of `python()`."""
    found = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    # No client may use the caller's credentials, or ask a cloud for some.
    found["AWS_CONFIG_FILE"] = os.devnull
    found["AWS_SHARED_CREDENTIALS_FILE"] = os.devnull
    found["AWS_EC2_METADATA_DISABLED"] = "true"
    found["AWS_EC2_METADATA_SERVICE_ENDPOINT"] = "http://127.0.0.1:9"
    found["AWS_METADATA_ENDPOINT"] = "http://127.0.0.1:9"
    # Compiled modules save seconds in each process, but must stay out of the checkout.
    found["PYTHONPYCACHEPREFIX"] = str(home() / "compiled")
    found.pop("PYTHONDONTWRITEBYTECODE", None)
    found["PYTHONPATH"] = ":".join(map(str, [*module_folders, CHECKOUT, CHECKOUT / "tests"]))
    found["PATH"] = f"{cache()}/tools/bin:{found['PATH']}"
    found["PANDO_CACHE"] = str(cache())
    if found.get("PANDO_BIN"):
        found["PANDO_BIN"] = program()
    return found
