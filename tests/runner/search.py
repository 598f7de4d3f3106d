"""Finds the tests that a filter names by reading the source, so that only these are built.

A test's name is its file and its function, as in `tests/e2e/limits/quotas.rs::hard_limit`.
"""

import ast
import functools
import re
import tomllib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from harness.suites import SUITES

from package.shell import CHECKOUT

TEST_FUNCTION = re.compile(r"^ *#\[(?:tokio::)?test\b.*\n(?: *#.*\n)* *(?:async )?fn (\w+)", re.M)
SEED_COUNT = re.compile(r'run_seeds\("[^"]+", (\d+)\)')


@dataclass(frozen=True, order=True)
class Target:
    """A program that cargo builds from tests."""

    package: str
    # `lib`, `bin` or `test`.
    kind: str
    name: str

    @property
    def binary_id(self) -> str:
        """Its name in nextest's filters and reports."""
        if self.kind == "lib":
            return self.package
        if self.kind == "bin":
            return f"{self.package}::bin/{self.name}"
        return f"{self.package}::{self.name}"


@dataclass(frozen=True)
class RustTest:
    target: Target
    file: str
    function: str

    @property
    def name(self) -> str:
        return f"{self.file}::{self.function}"


@dataclass(frozen=True)
class PythonTest:
    suite: str
    # pytest's node id.
    name: str


def from_checkout(word: str) -> str:
    """A path as the shell completes it, made relative to the checkout. Other filters stay."""
    if word.startswith(("/", "./", "../")) and Path(word).resolve().is_relative_to(CHECKOUT):
        return str(Path(word).resolve().relative_to(CHECKOUT))
    return word


def matches(pattern: str, name: str) -> bool:
    """Whether the parts of `pattern` between `::` or `/` occur in `name`, in their order.

    So a path of modules that nextest prints finds its file too. The module `tests` is in no path.
    """
    if "::" not in pattern:
        return pattern in name
    position = 0
    for part in re.split(r"::|/", pattern):
        if part == "tests":
            continue
        position = name.find(part, position)
        if position < 0:
            return False
        position += len(part)
    return True


def _target(crate: Path, package: str, file: Path) -> Target | None:
    folder, first, *_ = *file.relative_to(crate).parts, ""
    if folder == "src":
        return Target(package, "lib" if (crate / "src/lib.rs").exists() else "bin", package)
    if folder == "tests":
        return Target(package, "test", first.removesuffix(".rs"))
    if (crate / "main.rs").exists():
        return Target(package, "test", crate.name)
    # The crate in `tests/` has a folder for each target.
    if folder == "harness":
        return Target(package, "lib", package)
    if (crate / folder / "main.rs").exists() and not (crate / folder / "Cargo.toml").exists():
        return Target(package, "test", folder)
    return None


@functools.cache
def rust_tests() -> Sequence[RustTest]:
    tests = []
    for member in tomllib.loads((CHECKOUT / "Cargo.toml").read_text())["workspace"]["members"]:
        crate = CHECKOUT / member
        package = tomllib.loads((crate / "Cargo.toml").read_text())["package"]["name"]
        for file in sorted(crate.rglob("*.rs")):
            if target := _target(crate, package, file):
                for function in TEST_FUNCTION.findall(file.read_text()):
                    tests.append(RustTest(target, str(file.relative_to(CHECKOUT)), function))
    return tests


def seed_count(test: RustTest) -> int:
    """The most seeds of any scenario that a test of the simulation runs."""
    after_name = (CHECKOUT / test.file).read_text().partition(f"fn {test.function}(")[2]
    return max(map(int, SEED_COUNT.findall(after_name.partition("\n}")[0])), default=1)


def _python_names(body: list[ast.stmt], prefix: str) -> Iterator[str]:
    for node in body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            if node.name.startswith("test"):
                yield f"{prefix}::{node.name}"
        elif isinstance(node, ast.ClassDef):
            own = list(_python_names(node.body, f"{prefix}::{node.name}"))
            # A class may inherit all its tests from a library.
            if not own and node.name.startswith("Test"):
                own = [f"{prefix}::{node.name}"]
            yield from own


@functools.cache
def python_tests() -> Sequence[PythonTest]:
    return [
        PythonTest(name, test)
        for name, suite in SUITES.items()
        for file in suite.files
        for test in _python_names(ast.parse((CHECKOUT / file).read_text()).body, file)
    ]
