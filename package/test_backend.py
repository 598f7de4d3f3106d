"""`pip install` of the source. A stand-in for `cargo rustc` names the module beside PANDO_BIN."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

import pytest

from . import backend
from .shell import CHECKOUT, output
from .wheel import LIBRARY, platform_tag


def path_with_cargo(folder: Path, build: str) -> str:
    """A value for PATH with which cargo runs this shell command instead of a build."""
    cargo = folder / "cargo"
    real = shlex.quote(str(shutil.which("cargo")))
    cargo.write_text(f'#!/bin/sh\n[ "$1" = rustc ] || exec {real} "$@"\n{build}\n')
    cargo.chmod(0o755)
    return f"{folder}:{os.environ['PATH']}"


def report(library: Path) -> str:
    message = json.dumps({"reason": "compiler-artifact", "filenames": [str(library)]})
    return f"echo {shlex.quote(message)}"


def pip_install(source: Path, folder: Path, build: str) -> subprocess.CompletedProcess[str]:
    variables = {**os.environ, "PATH": path_with_cargo(folder, build)}
    variables.pop("PYTHONPATH", None)
    command = [sys.executable, "-m", "pip", "install", "--no-index", "--disable-pip-version-check"]
    command += ["--target", str(folder / "site"), str(source)]
    return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)


def test_pip_installs_the_source_distribution_as_pando_fs(tmp_path):
    source = tmp_path / backend.build_sdist(str(tmp_path))
    library = Path(os.environ["PANDO_BIN"]).with_name(LIBRARY)
    done = pip_install(source, tmp_path, report(library))
    assert done.returncode == 0, done.stderr
    (installed,) = distributions(path=[str(tmp_path / "site")])
    assert installed.name == "pando-fs"
    assert installed.metadata["Requires-Python"] == ">=3.10"
    assert "Tag: cp310-abi3-manylinux" in installed.read_text("WHEEL")
    program = "import pando; print(pando.__version__)"
    said = output(sys.executable, "-Ec", program, cwd=tmp_path / "site")
    assert said.split() == output(os.environ["PANDO_BIN"], "--version").split()[1:2]


def test_failed_build_shows_the_compilers_message(tmp_path):
    done = pip_install(CHECKOUT, tmp_path, "echo 'no linker' >&2; exit 101")
    assert done.returncode != 0
    assert "no linker" in done.stderr and "could not build the native module" in done.stderr


@pytest.fixture
def cargo_that_links(tmp_path, monkeypatch):
    # Since glibc 2.34, the functions for threads have new versions.
    source = tmp_path / "lib.rs"
    source.write_text('#[no_mangle] pub extern "C" fn f() { std::thread::spawn(|| ()); }')
    library = tmp_path / LIBRARY
    rustc = f'rustc --crate-type=cdylib -o {library} {source} "$last"'
    build = f"for last; do :; done; {rustc} && {report(library)}"
    monkeypatch.setenv("PATH", path_with_cargo(tmp_path, build))


@pytest.mark.usefixtures("cargo_that_links")
def test_package_of_the_release_build_has_a_wheel_for_an_old_glibc(tmp_path):
    made = output(sys.executable, "-Bm", "package", "--fast", "--build-module", tmp_path)
    assert "-cp310-abi3-manylinux_2_28_" in made.splitlines()[2]


@pytest.mark.usefixtures("cargo_that_links")
def test_setting_for_an_old_glibc_gives_a_wheel_for_it(tmp_path):
    assert backend.get_requires_for_build_wheel() == []
    assert backend.get_requires_for_build_wheel({"glibc": "2.28"}) == [backend.ZIG]
    assert "-cp310-abi3-manylinux_2_28_" in backend.build_wheel(str(tmp_path), {"glibc": "2.28"})
    with pytest.raises(SystemExit, match=r"glibc must be 2\.17 or later"):
        backend.build_wheel(str(tmp_path), {"glibc": "228"})


def test_library_with_a_function_that_glibc_lacks_is_refused(tmp_path):
    source = tmp_path / "lib.c"
    source.write_text("int too_new(), PyErr_Clear(); int f() { return too_new() + PyErr_Clear(); }")
    output("gcc", "-shared", "-fPIC", "-o", tmp_path / LIBRARY, source)
    with pytest.raises(SystemExit, match="needs too_new; build"):
        platform_tag(tmp_path / LIBRARY)
