"""The wheel of the Python package, from the workspace's build of its native module.

One wheel serves Python 3.10 and later, because the module uses the stable ABI.
"""

import base64
import hashlib
import platform
import re
import sys
import zipfile
from pathlib import Path

from . import licenses
from .shell import CHECKOUT, output

# The name `pando` on PyPI is another project's. File names have `_` in place of `-`.
DISTRIBUTION = "pando_fs"
# Cargo puts it beside the program.
LIBRARY = "lib_pando.so"
# Every manylinux platform has these.
SYSTEM_LIBRARIES = ("libc.so", "libm.so", "libgcc_s.so", "libdl.so", "libpthread.so", "ld-linux")
# The oldest glibc that has a manylinux tag on all architectures.
GLIBC_MINOR_MIN = 17
METADATA = """\
Metadata-Version: 2.4
Name: pando-fs
Version: {version}
Summary: Batch reads, fsspec and PyTorch checkpoints for the Pando file system
License-Expression: Apache-2.0
Requires-Python: >=3.10
Provides-Extra: fsspec
Requires-Dist: fsspec; extra == "fsspec"
Provides-Extra: torch
Requires-Dist: torch>=2.6; extra == "torch"
Provides-Extra: lightning
Requires-Dist: lightning>=2.6; extra == "lightning"
Requires-Dist: torch>=2.6; extra == "lightning"
Description-Content-Type: text/markdown

"""
ENTRY_POINTS = "[fsspec.specs]\npando = pando.fsspec:PandoFileSystem\n"


def platform_tag(library: Path) -> str:
    """Names the newest glibc whose symbols the library uses."""
    dynamic = output("readelf", "--wide", "--dynamic", "--version-info", library)
    needed = re.findall(r"Shared library: \[(.*?)\]", dynamic)
    if others := [name for name in needed if not name.startswith(SYSTEM_LIBRARIES)]:
        sys.exit(f"{library} needs {', '.join(others)}, which a wheel cannot rely on")
    # A function that the linked glibc lacks gets no version, and would fail only at the import.
    symbols = output("nm", "--dynamic", "--undefined-only", library)
    if missing := re.findall(r" U (?!_?Py)([^@\s]+)$", symbols, re.MULTILINE):
        sys.exit(f"{library} needs {', '.join(missing)}; build it on an older distribution")
    minor = max([GLIBC_MINOR_MIN, *map(int, re.findall(r"GLIBC_2\.(\d+)", dynamic))])
    return f"manylinux_2_{minor}_{platform.machine()}"


def python_version(version: str) -> str:
    """Python writes the pre-release 1.0.0-rc.1 as 1.0.0rc1."""
    return re.sub(r"-([a-z]+)\.?", r"\1", version)


def metadata(version: str) -> str:
    return METADATA.format(version=version) + (CHECKOUT / "docs/use/python.md").read_text("utf-8")


def package_files(library: Path, scratch: Path) -> dict[str, bytes]:
    """The files of the package `pando` by their installed paths."""
    stripped = scratch / LIBRARY
    if not library.exists():
        sys.exit(f"there is no {library}; build it with: ./dev cargo build")
    output("strip", "--strip-all", "-o", stripped, library)
    sources = sorted(
        path for path in (CHECKOUT / "front-ends/python/pando").iterdir() if path.is_file()
    )
    files = {f"pando/{path.name}": path.read_bytes() for path in sources}
    return {**files, "pando/_pando.abi3.so": stripped.read_bytes()}


def _record(name: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
    return f"{name},sha256={digest},{len(content)}\n"


def wheel(program: Path, version: str, level: int, scratch: Path) -> Path:
    return wheel_of_library(program.with_name(LIBRARY), version, level, scratch)


def wheel_of_library(library: Path, version: str, level: int, scratch: Path) -> Path:
    version = python_version(version)
    files = package_files(library, scratch)
    tag = f"cp310-abi3-{platform_tag(scratch / LIBRARY)}"
    info = f"{DISTRIBUTION}-{version}.dist-info"
    texts = {
        "METADATA": metadata(version),
        "WHEEL": f"Wheel-Version: 1.0\nGenerator: pando\nRoot-Is-Purelib: false\nTag: {tag}\n",
        "entry_points.txt": ENTRY_POINTS,
        "licenses/LICENSE": (CHECKOUT / "LICENSE").read_text(),
        "licenses/LICENSES-dependencies.txt": licenses.third_party("pando-python"),
        "licenses/LICENSES-rust.html": licenses.standard_library(),
    }
    files.update({f"{info}/{name}": text.encode() for name, text in texts.items()})
    records = "".join(_record(name, content) for name, content in files.items())
    files[f"{info}/RECORD"] = f"{records}{info}/RECORD,,\n".encode()
    result = scratch / f"{DISTRIBUTION}-{version}-{tag}.whl"
    with zipfile.ZipFile(result, "w") as archive:
        for name, content in files.items():
            entry = zipfile.ZipInfo(name)
            entry.external_attr = 0o100644 << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED, level)
    return result
