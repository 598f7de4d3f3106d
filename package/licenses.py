"""The licence texts of everything in the program. A dependency without one stops the build."""

import json
import re
import sys
from collections import defaultdict
from functools import cache
from pathlib import Path
from typing import Any

from .shell import CHECKOUT, output

APACHE = CHECKOUT / "LICENSE"
UPLOT = CHECKOUT / "front-ends/dashboard/vendor/uPlot.LICENSE"
LICENSE_FILE = re.compile(r"((un)?licen[cs]e|copying|copyright|notice)(?!.*\.rs$)", re.IGNORECASE)
# These crates also ship code that is not compiled, or offer the GPL as an alternative. Only the
# files named here apply. For a header file, only its licence comment is used.
BUNDLED = {
    "librocksdb-sys": [
        "rocksdb/LICENSE.Apache",
        "rocksdb/LICENSE.leveldb",
        "rocksdb/util/xxhash.h",
        "rocksdb/util/xxph3.h",
    ],
    "lz4-sys": ["LICENSE", "liblz4/lib/LICENSE", "liblz4/lib/xxhash.h"],
    "zstd-sys": [
        "LICENSE",
        "LICENSE.BSD-2-Clause",
        "LICENSE.BSD-3-Clause",
        "zstd/LICENSE",
        "zstd/lib/dictBuilder/divsufsort.h",
    ],
}
# These crates declare the MIT licence and ship no text. Their author ships it in another crate.
TEXT_ELSEWHERE = dict.fromkeys(["base64-simd", "hex-simd", "vsimd"], "outref")
TEXT_ELSEWHERE["tonic-prost"] = "tonic"


def dependencies(top: str = "pando") -> list[dict[str, Any]]:
    """Cargo's metadata of the crates below `top`, with the whole workspace's features."""
    host = output("rustc", "--print", "host-tuple").strip()
    command = ["cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={host}"]
    metadata = json.loads(output(*command))
    edges = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
    pending = [crate["id"] for crate in metadata["packages"] if crate["name"] == top]
    reached = set()
    while pending:
        for edge in edges[pending.pop()]:
            is_linked = any(use["kind"] is None for use in edge["dep_kinds"])
            if is_linked and edge["pkg"] not in reached:
                reached.add(edge["pkg"])
                pending.append(edge["pkg"])
    reached.difference_update(metadata["workspace_members"])
    return [crate for crate in metadata["packages"] if crate["id"] in reached]


def read_license(path: Path) -> str:
    text = path.read_text(errors="replace")
    if path.suffix != ".h":
        return text
    for comment in re.finditer(r"/\*.*?\*/", text, re.DOTALL):
        if "Copyright" in comment[0]:
            return comment[0]
    sys.exit(f"{path} has no licence comment; update BUNDLED in {__file__}")


def texts(crate: dict[str, Any]) -> dict[str, str]:
    """A crate's licences by file name."""
    folder = Path(crate["manifest_path"]).parent
    names = BUNDLED.get(crate["name"]) or sorted(
        str(path.relative_to(folder))
        for path in folder.rglob("*")
        if LICENSE_FILE.match(path.name) and path.is_file()
    )
    if names:
        return {name: read_license(folder / name) for name in names}
    if other := TEXT_ELSEWHERE.get(crate["name"]):
        (source,) = (found for found in dependencies() if found["name"] == other)
        return {f"{name} of {other}": text for name, text in texts(source).items()}
    if "Apache-2.0" in re.split(" OR |/", crate["license"] or ""):
        return {"used under Apache-2.0": APACHE.read_text()}
    sys.exit(f"{crate['name']} has no licence file; name its text in BUNDLED in {__file__}")


@cache
def third_party(top: str = "pando") -> str:
    """Each distinct text once, below the names of the crates that it covers."""
    covered = defaultdict(list)
    for crate in dependencies(top):
        for name, text in texts(crate).items():
            covered[text].append(f"{crate['name']} {crate['version']} ({crate['license']}): {name}")
    if top == "pando":
        covered[UPLOT.read_text()].append("uPlot, in the dashboard (MIT)")
    rule = "=" * 80
    return "\n".join("\n".join([rule, *names, rule, "", text]) for text, names in covered.items())


def standard_library() -> str:
    sysroot = output("rustc", "--print", "sysroot").strip()
    return Path(sysroot, "share/doc/rust/COPYRIGHT-library.html").read_text()
