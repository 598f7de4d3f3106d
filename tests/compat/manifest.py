"""Describes the names, attributes and content of a tree, and compares two such descriptions."""

import hashlib
import json
import os
import stat
from pathlib import Path
from typing import Any

from .jobs import require

DIFFERENCES_SHOWN = 10

Record = dict[str, Any]
# The record of each name, by its path below the top of the tree.
Manifest = dict[str, Record]


def describe(path: Path) -> Record:
    info = path.lstat()
    record: Record = {
        "mode": oct(info.st_mode),
        "uid": info.st_uid,
        "gid": info.st_gid,
        "nlink": info.st_nlink,
        "size": info.st_size,
        "mtime_ns": info.st_mtime_ns,
        "ctime_ns": info.st_ctime_ns,
    }
    # Each mount numbers the inodes of snapshots by itself.
    if ".snap" not in path.parts:
        record["inode"] = info.st_ino
    if stat.S_ISREG(info.st_mode):
        record["sha256"] = hashlib.sha256(path.read_bytes()).hexdigest()
    if stat.S_ISCHR(info.st_mode) or stat.S_ISBLK(info.st_mode):
        record["rdev"] = info.st_rdev
    if stat.S_ISLNK(info.st_mode):
        record["target"] = os.readlink(path)
    else:
        names = [name for name in os.listxattr(path) if not name.startswith("pando.")]
        record["xattrs"] = {name: os.getxattr(path, name).hex() for name in names}
    return record


def scan(top: Path, skipped: tuple[str, ...] = ()) -> Manifest:
    """Reads a whole tree, except for the skipped names at its top."""
    found: Manifest = {}

    def visit(directory: Path, prefix: str) -> None:
        for name in sorted(os.listdir(directory), key=os.fsencode):
            if (path := prefix + name) not in skipped:
                require(path not in found, f"{directory} lists {name!r} twice")
                found[path] = describe(directory / name)
                if stat.S_ISDIR(int(found[path]["mode"], 8)):
                    visit(directory / name, f"{path}/")

    visit(top, "")
    return found


def save(manifest: Manifest, file: Path) -> None:
    records = ({"path": path} | record for path, record in manifest.items())
    file.write_text("".join(json.dumps(record, sort_keys=True) + "\n" for record in records))


def load(file: Path) -> Manifest:
    return {record.pop("path"): record for record in map(json.loads, file.read_text().splitlines())}


def differences(expected: Manifest, found: Manifest) -> dict[str, str]:
    """What differs, by path. An attribute that `expected` does not record is not compared."""
    result = dict.fromkeys(expected.keys() - found.keys(), "is missing")
    result |= dict.fromkeys(found.keys() - expected.keys(), "is not expected")
    for path in expected.keys() & found.keys():
        for key, value in expected[path].items():
            if found[path].get(key) != value:
                result[path] = f"has {key} {found[path].get(key)!s:.100} instead of {value!s:.100}"
    return result


def require_equal(subject: str, expected: Manifest, found: Manifest) -> None:
    lines = [f"\n  {path!r} {text}" for path, text in sorted(differences(expected, found).items())]
    shown = "".join(lines[:DIFFERENCES_SHOWN])
    require(not lines, f"{subject}: {len(lines)} of {len(expected)} names differ{shown}")
