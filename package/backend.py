"""The build back end (PEP 517) that `pyproject.toml` names, for `pip install` of the source.

It compiles only the native module, and packs the same wheel as `./dev package`. With the setting
`glibc`, zig links the module against that version, instead of the one of this machine.
"""

import io
import json
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from . import wheel
from .shell import CHECKOUT, output

CRATE = "pando-python"
ZIG = "ziglang==0.17.1"
COMPRESSION_LEVEL = 6
# A source distribution has these, and the folder of each crate: cargo reads the whole workspace.
SOURCES = ("Cargo.lock", "Cargo.toml", "LICENSE", "docs", "package", "pyproject.toml")
# The stored data of old releases, and build results.
LEFT_OUT = re.compile(r"/(tests/compat|target|__pycache__)$")

Settings = dict[str, Any] | None


def _crates() -> list[dict[str, Any]]:
    if not shutil.which("cargo"):
        sys.exit("building pando-fs needs cargo; install Rust with rustup (https://rustup.rs)")
    workspace = json.loads(output("cargo", "metadata", "--no-deps", "--format-version=1"))
    return list(workspace["packages"])


def _version() -> str:
    return str(next(crate["version"] for crate in _crates() if crate["name"] == CRATE))


def _glibc(settings: Settings) -> str | None:
    version = (settings or {}).get("glibc")
    if version is None:
        return None
    minor = re.fullmatch(r"2\.(\d+)", str(version))
    if not minor or int(minor[1]) < wheel.GLIBC_MINOR_MIN:
        sys.exit(
            f"glibc must be 2.{wheel.GLIBC_MINOR_MIN} or later, as in glibc=2.28, not {version}"
        )
    return str(version)


def _linker(glibc: str, scratch: Path) -> Path:
    if not find_spec("ziglang"):
        sys.exit(f"the setting glibc needs zig; run: pip install {ZIG}")
    target = f"{platform.machine()}-linux-gnu.{glibc}"
    command = shlex.join([sys.executable, "-m", "ziglang", "cc", "-target", target])
    linker = scratch / "zig-cc"
    linker.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    linker.chmod(0o755)
    return linker


def _build_library(linker: Path | None) -> Path:
    """Cargo says where the library is, because its settings can move the target folder."""
    command = ["cargo", "rustc", "--locked", "--release", f"--package={CRATE}", "--lib"]
    command.append("--message-format=json-render-diagnostics")
    if linker:
        command += ["--", f"-Clinker={linker}"]
    done = subprocess.run(command, cwd=CHECKOUT, stdout=subprocess.PIPE, check=False)
    if done.returncode != 0:
        sys.exit("cargo could not build the native module; its messages are above")
    messages = map(json.loads, done.stdout.splitlines())
    built = (Path(name) for message in messages for name in message.get("filenames", ()))
    return next(path for path in built if path.name == wheel.LIBRARY)


def get_requires_for_build_wheel(config_settings: Settings = None) -> list[str]:
    return [ZIG] if _glibc(config_settings) else []


def build_library(glibc: str | None, scratch: Path) -> Path:
    """The native module, for this version of glibc or for that of this machine."""
    return _build_library(_linker(glibc, scratch) if glibc else None)


def build_wheel(
    wheel_directory: str, config_settings: Settings = None, metadata_directory: object = None
) -> str:
    version = _version()
    glibc = _glibc(config_settings)
    with tempfile.TemporaryDirectory(prefix="pando-wheel-") as scratch:
        library = build_library(glibc, Path(scratch))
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
