"""The pages and the source code of a checkout, as text."""

import os
import re
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from .page import Page

ROOT = Path(__file__).resolve().parents[2]
# `mnt` is the mount point of `./dev up`.
SKIPPED_FOLDERS = {".git", "target", "mnt", "__pycache__"}
SOURCE = re.compile(r"dev|.*\.(rs|py|sh|toml|service|expected)")
TEST_FILE = re.compile(r"^(tests|benches)/|/tests/|_test\.rs$")
TEST_MODULE = re.compile(r"^#\[cfg\(test\)\]\n(?:#.*\n)*mod \w+ \{", re.MULTILINE)
TEST_FUNCTION = re.compile(r"#\[(?:tokio::)?test\b.*\n(?:\s*#.*\n)*\s*(?:async )?fn (\w+)")
PYTHON_TEST = re.compile(r"^def (test_\w+)", re.M)


@dataclass(frozen=True)
class Sources:
    # All files and folders, relative to the root.
    paths: set[str]
    texts: dict[str, str]

    @cached_property
    def words(self) -> set[str]:
        return set(re.findall(r"\w+", "\n".join([*self.texts.values(), *self.paths])))

    @cached_property
    def tests(self) -> set[str]:
        code = "\n".join(self.texts.values())
        return {*TEST_FUNCTION.findall(code), *PYTHON_TEST.findall(code)}

    @cached_property
    def product(self) -> str:
        """The Rust code without tests and comment lines. Continued strings are joined."""
        files = [path for path in self.texts if path.endswith(".rs") and not TEST_FILE.search(path)]
        code = "\n".join(TEST_MODULE.split(self.texts[path])[0] for path in files)
        return re.sub(r"\n *//.*|\\\n *", "", code)


def read() -> tuple[dict[str, Page], Sources]:
    paths: list[str] = []
    for folder, folders, files in os.walk(ROOT):
        folders[:] = set(folders) - SKIPPED_FOLDERS
        paths += (str(Path(folder, name).relative_to(ROOT)) for name in folders + files)
    paths.sort()
    pages = {path: Page(path, (ROOT / path).read_text()) for path in paths if path.endswith(".md")}
    # This package is left out: its tests contain wrong names on purpose.
    code = [path for path in paths if SOURCE.fullmatch(path) and "tests/manual/" not in path]
    return pages, Sources(set(paths), {path: (ROOT / path).read_text() for path in code})
