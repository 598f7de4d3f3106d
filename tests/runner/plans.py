"""Decides which steps a run has: the full run, `./dev check`, one suite, or the tests of a filter.

Invariant: a plan builds only what its tests need, and goes from cheap steps to dear ones.
"""

import os
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from harness.suites import SUITES

from . import commands, search
from .commands import BUILD, DEV, SETUP
from .search import PythonTest, RustTest, Target
from .steps import Stage, Step

Plan = list[Stage]

# In `./dev check`, each scenario of the simulation runs this many seeds.
CHECK_SEEDS = "2"
LINTERS = ("fmt", "ruff", "shellcheck", "mypy", "deny", "clippy", "features")
RUST_SUITES = {
    "unit": "the tests beside the code, tidy, layouts, and the file system without a kernel",
    "model": "the engine against a model",
    "sim": "clusters in virtual time, with faults",
    "e2e": "real processes and mounts",
}
# The suites of the programs below `tests/` of a crate. All other programs are in `unit`.
SUITE_OF_TARGET = {"model": "model", "sim": "sim", "e2e": "e2e", "cli": "e2e", "s3": "e2e"}


@dataclass(frozen=True)
class Script:
    """A suite with a command line of its own, which counts as one test."""

    about: str
    # The command in `dev` that runs it.
    command: tuple[str, ...]
    # The arguments that make it deterministic; `None` keeps it out of the full run.
    fixed: tuple[str, ...] | None = None


SCRIPTS = {
    "manual": Script("the manual against the program, and its examples", ("manual",), ()),
    "compat": Script("the stored data and interfaces of releases", ("compat",), ("--seed=1",)),
    "soak": Script("each kind of fault once, under load", ("soak", "0"), ("--seed=1",)),
    "fuzz": Script("a fixed series of inputs to each fuzz target", ("fuzz", "fixed"), ()),
    "upgrade": Script("OLD [NEW]: from one real program to another, under load", ("upgrade",)),
    "kernels": Script("POSIX tests on older kernels, under QEMU", ("kernels",)),
    "guests": Script("`pando virtio` with two guests, under QEMU", ("virtio",)),
    "kubernetes": Script("the Helm chart on three real kubelets", ("kubernetes",)),
    "package-install": Script("installs and removes the packages, under QEMU", ("package-test",)),
    "s3-tests": Script("DIR: the public suite ceph/s3-tests in DIR", ("gateway", "suite")),
    "s3-clients": Script("awscli, rclone, s5cmd and others", ("gateway", "clients")),
    "python-workers": Script("100 starts of a DataLoader", ("python", "workers")),
    "insight-score": Script("URL: 50 questions to a real model", ("insight", "score")),
}


def _suite_of(target: Target) -> str:
    return SUITE_OF_TARGET.get(target.name, "unit") if target.kind == "test" else "unit"


def _targets(*suites: str) -> list[Target]:
    return sorted({test.target for test in search.rust_tests() if _suite_of(test.target) in suites})


def _lints() -> list[Step]:
    """cargo-deny takes long to build, so it runs only where it is installed."""
    names = [name for name in LINTERS if name != "deny" or shutil.which("cargo-deny")]
    return [commands.dev(name, "lint", name) for name in names]


def script(name: str, arguments: Sequence[str]) -> list[str]:
    has_seed = any(word.startswith("--seed") for word in arguments)
    fixed = () if has_seed else SCRIPTS[name].fixed or ()
    return [DEV, *SCRIPTS[name].command, *arguments, *fixed]


def _script_step(name: str) -> Step:
    return Step(
        name, script(name, []), f"test {name}", [BUILD, SETUP], commands.program_variables()
    )


def lint() -> Plan:
    return [[_lints()]]


def check(folder: Path) -> Plan:
    targets = _targets("unit", "model", "sim")
    build = commands.build_tests(targets)
    seeds = {"PANDO_SEEDS": CHECK_SEEDS}
    tests = commands.nextest("rust", targets, folder, variables=seeds, after=[build.name])
    return [[[*_lints(), commands.pytest("checks", folder), build, replace(tests, repeat="check")]]]


def full(folder: Path) -> Plan:
    targets = _targets(*RUST_SUITES)
    build = commands.build_tests(targets)
    names = [name for name, suite in SUITES.items() if suite.is_default]
    python = {name: commands.pytest(name, folder) for name in names}

    def rust(suite: str) -> Step:
        # All targets are named, so that cargo sees the same build as before.
        selected = " | ".join(f"binary_id(={target.binary_id})" for target in _targets(suite))
        after = [build.name, BUILD, SETUP] if suite == "e2e" else [build.name]
        return commands.nextest(suite, targets, folder, expression=selected, after=after)

    cheap = [*_lints(), python.pop("checks"), build, *map(rust, ("unit", "model", "sim"))]
    program = [commands.build_program(module=True), commands.install_libraries(names, wheel=True)]
    downloads = [commands.install_libraries(names, wheel=False)]
    scripts = [_script_step(name) for name in ("manual", "compat", "soak")]
    fuzz = replace(_script_step("fuzz"), after=[])
    return [
        [[*cheap, fuzz, commands.setup(), *program], downloads],
        # Both lanes wait for much of their time, so together they fill the cores. More lanes only
        # starve the tests that measure real time.
        [[rust("e2e")], [*python.values(), *scripts]],
    ]


def _preparation(targets: Sequence[Target], suites: Sequence[str]) -> list[Step]:
    has_e2e = any(_suite_of(target) == "e2e" for target in targets)
    needs_program = has_e2e or any(SUITES[name].needs_program for name in suites)
    needs_module = any(SUITES[name].needs_module for name in suites)
    steps = [commands.setup()] if needs_program else []
    if needs_program and not os.environ.get("PANDO_BIN"):
        steps.append(commands.build_program(module=needs_module, tests=targets))
    if suites:
        steps.append(commands.install_libraries(suites, wheel=needs_module))
    return steps


def python_suite(name: str, arguments: Sequence[str], folder: Path) -> Plan:
    return [[[*_preparation([], [name]), commands.pytest(name, folder, arguments)]]]


def find(patterns: Sequence[str], suite: str | None) -> list[RustTest | PythonTest]:
    """The tests that match any of `patterns`, or all if there is none. `suite` is a Rust suite."""
    tests: list[RustTest | PythonTest] = []
    tests += (test for test in search.rust_tests() if suite in (None, _suite_of(test.target)))
    if suite is None:
        tests += (test for test in search.python_tests() if SUITES[test.suite].is_default)
    return [t for t in tests if not patterns or any(search.matches(p, t.name) for p in patterns)]


def _expression(tests: Sequence[RustTest], targets: Sequence[Target]) -> str:
    parts = []
    for target in targets:
        functions = sorted({test.function for test in tests if test.target == target})
        parts.append(f"(binary_id(={target.binary_id}) & test(/(^|::)({'|'.join(functions)})$/))")
    return " | ".join(parts)


def chosen(tests: Sequence[RustTest | PythonTest], folder: Path, *, capture: bool) -> Plan:
    rust = [test for test in tests if isinstance(test, RustTest)]
    python = [test for test in tests if isinstance(test, PythonTest)]
    targets = sorted({test.target for test in rust})
    suites = sorted({test.suite for test in python})
    steps = _preparation(targets, suites)
    if rust:
        step = commands.nextest(
            "rust",
            targets,
            folder,
            expression=_expression(rust, targets),
            arguments=[] if capture else ["--no-capture"],
            after=[BUILD, SETUP],
        )
        steps.append(replace(step, repeat="cargo test --no-run"))
    for suite in suites:
        names = [test.name for test in python if test.suite == suite]
        steps.append(commands.pytest(suite, folder, names if capture else ["-s", *names]))
    return [[steps]]
