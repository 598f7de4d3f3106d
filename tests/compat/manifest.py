"""Records or checks the names, attributes and content of a tree.

manifest.py DIR         prints one JSON line for each name
manifest.py DIR FILE    compares the tree with FILE
"""

import hashlib
import json
import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path

DIFFERENCES_SHOWN = 10


def describe(top: str, path: Path) -> str:
    info = path.lstat()
    record: dict[str, object] = {
        "path": str(path.relative_to(top)),
        "mode": oct(info.st_mode),
        "uid": info.st_uid,
        "gid": info.st_gid,
    }
    if not stat.S_ISDIR(info.st_mode):
        record |= {"nlink": info.st_nlink, "size": info.st_size, "mtime_ns": info.st_mtime_ns}
    if stat.S_ISREG(info.st_mode):
        record["sha256"] = hashlib.sha256(path.read_bytes()).hexdigest()
    if stat.S_ISCHR(info.st_mode) or stat.S_ISBLK(info.st_mode):
        record["rdev"] = info.st_rdev
    if stat.S_ISLNK(info.st_mode):
        record["target"] = os.readlink(path)
    else:
        names = [name for name in os.listxattr(path) if not name.startswith("pando.")]
        record["xattrs"] = {name: os.getxattr(path, name).hex() for name in names}
    return json.dumps(record, sort_keys=True)


def manifest(top: str) -> Iterator[str]:
    for base, directories, files in os.walk(top):
        directories.sort(key=os.fsencode)
        for name in sorted(files + directories, key=os.fsencode):
            yield describe(top, Path(base, name))


def compare(expected: list[str], found: list[str]) -> bool:
    gone, new = set(expected) - set(found), set(found) - set(expected)
    print(f"{len(expected)} expected, {len(found)} found, {len(gone | new)} differ")
    for label, lines in (("expected", gone), ("found", new)):
        for line in sorted(lines)[:DIFFERENCES_SHOWN]:
            print(f"{label:8} {line:.300}")
    return expected == found


def main() -> int:
    match sys.argv[1:]:
        case [top]:
            print(*manifest(top), sep="\n")
            return 0
        case [top, file]:
            return int(not compare(Path(file).read_text().splitlines(), list(manifest(top))))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    sys.exit(main())
