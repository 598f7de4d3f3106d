"""The build back end (PEP 517) that `pyproject.toml` names, for `pip install` of the source.

It compiles only the native module, and packs the same wheel as `./dev package`.
"""

import io
import json
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

from . import wheel
from .shell import CHECKOUT, output

CRATE = "pando-python"
COMPRESSION_LEVEL = 6
# A source distribution has these, and the folder of each crate: cargo reads the whole workspace.
SOURCES = ("Cargo.lock", "Cargo.toml", "LICENSE", "docs", "package", "pyproject.toml")
# The stored data of old releases, and build results.
LEFT_OUT = re.compile(r"/(tests/compat|target|__pycache__)$")


def _crates() -> list[dict[str, Any]]:
    if not shutil.which("cargo"):
        sys.exit("building pando-fs needs cargo; install Rust with rustup (https://rustup.rs)")
    workspace = json.loads(output("cargo", "metadata", "--no-deps", "--format-version=1"))
    return list(workspace["packages"])


def _version() -> str:
    return str(next(crate["version"] for crate in _crates() if crate["name"] == CRATE))


def _build_library() -> Path:
    """Cargo says where the library is, because its settings can move the target folder."""
    command = ["cargo", "build", "--locked", "--release", f"--package={CRATE}", "--lib"]
    command.append("--message-format=json-render-diagnostics")
    done = subprocess.run(command, cwd=CHECKOUT, stdout=subprocess.PIPE, check=False)
    if done.returncode != 0:
        sys.exit("cargo could not build the native module; its messages are above")
    messages = map(json.loads, done.stdout.splitlines())
    built = (Path(name) for message in messages for name in message.get("filenames", ()))
    return next(path for path in built if path.name == wheel.LIBRARY)


def build_wheel(
    wheel_directory: str, config_settings: object = None, metadata_directory: object = None
) -> str:
    version = _version()
    library = _build_library()
    with tempfile.TemporaryDirectory(prefix="pando-wheel-") as scratch:
        made = wheel.wheel_of_library(library, version, COMPRESSION_LEVEL, Path(scratch))
        shutil.copyfile(made, Path(wheel_directory, made.name))
    return made.name


def _if_source(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    return None if LEFT_OUT.search(entry.name) else entry


def build_sdist(sdist_directory: str, config_settings: object = None) -> str:
    version = wheel.python_version(_version())
    top = f"{wheel.DISTRIBUTION}-{version}"
    manifests = (Path(crate["manifest_path"]).resolve() for crate in _crates())
    folders = [manifest.parent.relative_to(CHECKOUT.resolve()) for manifest in manifests]
    metadata = wheel.metadata(version).encode()
    result = Path(sdist_directory, f"{top}.tar.gz")
    with tarfile.open(result, "w:gz", compresslevel=COMPRESSION_LEVEL) as archive:
        for name in [*map(Path, SOURCES), *folders]:
            archive.add(CHECKOUT / name, f"{top}/{name}", filter=_if_source)
        entry = tarfile.TarInfo(f"{top}/PKG-INFO")
        entry.size = len(metadata)
        archive.addfile(entry, io.BytesIO(metadata))
    return result.name
