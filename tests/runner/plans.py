"""Decides which steps a run has: `./dev test`, its integrations, `./dev check`, or chosen tests.

Invariants: a plan installs and builds only what its tests need. The plans `core` and `integrations`
together have each test and seed once, except those that need another machine.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from harness.suites import SUITES, Tier

from . import commands, needs, search
from .commands import BUILD, BUILD_TESTS, DEV, SETUP
from .needs import Need
from .search import PythonTest, RustTest, Target
from .steps import Plan, Step, lack

# In `./dev check`, each scenario of the simulation runs this many seeds.
CHECK_SEEDS = "2"
# `./dev test` runs these seeds of each scenario, and its integrations the others.
CORE_SEEDS = 2
# These wait for no build.
TEXT_LINTERS = ("fmt", "wording", "tidy", "ruff", "shellcheck", "mypy", "deny")
LINTERS = (*TEXT_LINTERS, "clippy", "features")
LINTER_NEEDS = {
    "ruff": [needs.venv],
    "mypy": [needs.venv],
    "shellcheck": [needs.shellcheck],
    "deny": [needs.cargo_deny],
}
LINTER_NOTES = {
    "deny": "advisories are not checked, as they need the network: ./dev lint advisories"
}
RUST_SUITES = {
    "unit": "the tests beside the code, layouts, and the file system without a kernel",
    "model": "the engine against a model",
    "sim": "clusters in virtual time, with faults",
    "e2e": "real processes and mounts",
}
# The suites of the programs below `tests/` of a crate. All other programs are in `unit`.
SUITE_OF_TARGET = {
    "model": "model",
    "sim": "sim",
    "e2e": "e2e",
    "cli": "e2e",
    "s3": "e2e",
    "tidy": "tidy",
}


@dataclass(frozen=True)
class Script:
    """A suite with a command line of its own, which counts as one test."""

    about: str
    # The command in `dev` that runs it.
    command: tuple[str, ...]
    tier: Tier = Tier.ON_REQUEST
    # The arguments that make it deterministic.
    fixed: tuple[str, ...] = ()
    needs: tuple[Need, ...] = needs.MOUNTS


SEED = ("--seed=1",)
SCRIPTS = {
    "compat": Script("the stored data and interfaces of releases", ("compat",), Tier.CORE, SEED),
    "compat-kills": Script(
        "the part of compat that kills upgrades",
        ("compat", "--only-kills"),
        Tier.INTEGRATIONS,
        SEED,
    ),
    "replace-release": Script(
        "replaces a running mount of a release", ("replace-release",), Tier.INTEGRATIONS, SEED
    ),
    "manual": Script(
        "the manual against the program, and its examples", ("manual",), Tier.INTEGRATIONS
    ),
    "site": Script(
        "builds the manual's site, and checks its links",
        ("docs",),
        Tier.INTEGRATIONS,
        needs=(needs.venv,),
    ),
    "soak": Script("each kind of fault once, under load", ("soak", "0"), Tier.INTEGRATIONS, SEED),
    "fuzz": Script(
        "a fixed series of inputs to each fuzz target",
        ("fuzz", "fixed"),
        Tier.INTEGRATIONS,
        needs=(),
    ),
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


def _lint(name: str) -> Step:
    step = commands.dev(name, "lint", name)
    return replace(step, needs=LINTER_NEEDS.get(name, ()), note=LINTER_NOTES.get(name, ""))


def script(name: str, arguments: Sequence[str]) -> list[str]:
    has_seed = any(word.startswith("--seed") for word in arguments)
    fixed = () if has_seed else SCRIPTS[name].fixed
    return [DEV, *SCRIPTS[name].command, *arguments, *fixed]


def _script_step(name: str, *arguments: str) -> Step:
    return Step(
        name,
        script(name, arguments),
        " ".join(["test", name, *arguments]),
        after=[BUILD, BUILD_TESTS],
        variables=commands.program_variables(),
        needs=SCRIPTS[name].needs,
    )


def _python_steps(tier: Tier, folder: Path) -> dict[str, Step]:
    return {name: commands.pytest(name, folder) for name in SUITES if SUITES[name].tier is tier}


def _runnable(steps: Mapping[str, Step]) -> list[str]:
    """Nothing is installed for a suite that will be skipped."""
    return [name for name, step in steps.items() if not lack(step)]


def _libraries(suites: Sequence[str], *, wheel: bool = False) -> list[Step]:
    return [commands.install_libraries(suites, wheel=wheel)] if suites else []


def _end_to_end(step: Step) -> Step:
    return replace(step, after=[BUILD, BUILD_TESTS, SETUP], as_root=True)


def _background(*steps: Step) -> list[Step]:
    return [replace(step, is_background=True) for step in steps]


def lint(*names: str) -> Plan:
    return [[_lint(name) for name in names]]


def _builds(targets: Sequence[Target], folder: Path) -> list[Step]:
    """They run in the background, so that the checks of text report first."""
    rocksdb = commands.rocksdb()
    steps = [_lint("clippy"), commands.build_tests(targets, folder)]
    return _background(rocksdb, *(replace(step, after=[rocksdb.name]) for step in steps))


def check(folder: Path) -> Plan:
    targets = _targets("unit", "model", "sim")
    tests = commands.nextest("rust", targets, folder, variables={"PANDO_SEEDS": CHECK_SEEDS})
    return [
        [*map(_lint, TEXT_LINTERS), commands.pytest("checks", folder)],
        [*_builds(targets, folder), replace(tests, repeat="check"), _lint("features")],
    ]


def core(folder: Path) -> Plan:
    """Two lanes have the tests that measure real time; a third busy one would starve them.

    Both wait for much of their time, and the model and the simulation use that. `recovery` does
    little but wait, so it has a lane of its own. `cache-group` comes last, when the machine is
    quiet, because a member that is slow for a second is passed over.
    """
    rust = {name: commands.nextest(name, _targets(name), folder) for name in RUST_SUITES}
    seeds = {"PANDO_SEED_RANGE": f"1-{CORE_SEEDS}"}
    rust["sim"] = commands.nextest("sim", _targets("sim"), folder, variables=seeds)
    python = _python_steps(Tier.CORE, folder)
    suites = _runnable(python)
    recovery = python.pop("recovery")
    cache_group = python.pop("cache-group")
    return [
        [
            *map(_lint, TEXT_LINTERS),
            *_libraries(suites),
            python.pop("checks"),
            *python.values(),
            _script_step("compat", "--without-kills"),
        ],
        [
            *_builds(_targets(*RUST_SUITES), folder),
            rust["unit"],
            _end_to_end(rust["e2e"]),
            cache_group,
        ],
        _background(commands.setup(["e2e", *suites]), rust["model"], rust["sim"]),
        [recovery],
    ]


def _further_seeds(folder: Path) -> list[Step]:
    targets = _targets("sim")
    tests = [test for test in search.rust_tests() if test.target in targets]
    tests = [test for test in tests if search.seed_count(test) > CORE_SEEDS]
    seeds = {"PANDO_SEED_RANGE": f"{CORE_SEEDS + 1}-{max(map(search.seed_count, tests))}"}
    expression = _expression(tests, targets)
    return [
        replace(commands.build_tests(targets, folder), after=[BUILD]),
        commands.nextest("sim", targets, folder, expression=expression, variables=seeds),
    ]


def integrations(folder: Path) -> Plan:
    """The lanes are as in `core`. The scripts install their own tools, so they can begin."""
    python = _python_steps(Tier.INTEGRATIONS, folder)
    suites = _runnable(python)
    names = [name for name, suite in SCRIPTS.items() if suite.tier is Tier.INTEGRATIONS]
    scripts = {name: _script_step(name) for name in names}
    features = replace(_lint("features"), after=[BUILD])
    background = _background(scripts.pop("site"), features, scripts.pop("fuzz"))
    setup = [commands.setup(suites)] if suites else []
    return [
        [commands.build_program(module=True), *scripts.values()],
        [*setup, *_libraries(suites), *_libraries(suites, wheel=True), *python.values()],
        background,
        _background(*_further_seeds(folder)),
    ]


def _preparation(targets: Sequence[Target], python: Mapping[str, Step]) -> list[Step]:
    suites = _runnable(python)
    with_program = [name for name in suites if SUITES[name].needs_program]
    if _has_e2e(targets):
        with_program.append("e2e")
    needs_module = any(SUITES[name].needs_module for name in suites)
    steps = [commands.setup(with_program)] if with_program else []
    if with_program and not os.environ.get("PANDO_BIN"):
        steps.append(commands.build_program(module=needs_module, tests=targets))
    return [*steps, *_libraries(suites, wheel=needs_module)]


def _has_e2e(targets: Sequence[Target]) -> bool:
    return any(_suite_of(target) == "e2e" for target in targets)


def python_suite(name: str, arguments: Sequence[str], folder: Path) -> Plan:
    step = commands.pytest(name, folder, arguments)
    return [[*_preparation([], {name: step}), step]]


def find(patterns: Sequence[str], suite: str | None) -> list[RustTest | PythonTest]:
    """The tests that match any of `patterns`, or all if there is none. `suite` is a Rust suite."""
    tests: list[RustTest | PythonTest] = []
    tests += (test for test in search.rust_tests() if suite in (None, _suite_of(test.target)))
    if suite is None:
        tests += (
            test for test in search.python_tests() if SUITES[test.suite].tier is not Tier.ON_REQUEST
        )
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
    suites = {}
    for suite in sorted({test.suite for test in python}):
        names = [test.name for test in python if test.suite == suite]
        suites[suite] = commands.pytest(suite, folder, names if capture else ["-s", *names])
    steps = _preparation(targets, suites)
    if rust:
        step = commands.nextest(
            "rust",
            targets,
            folder,
            expression=_expression(rust, targets),
            arguments=[] if capture else ["--no-capture"],
        )
        step = replace(step, repeat="cargo test --no-run")
        steps.append(replace(commands.build_tests(targets, folder), after=[BUILD]))
        steps.append(_end_to_end(step) if _has_e2e(targets) else step)
    return [[*steps, *suites.values()]]
