"""`pip install` of the source. A stand-in for `cargo build` names the module beside PANDO_BIN."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

from . import backend
from .shell import CHECKOUT, output
from .wheel import LIBRARY


def pip_install(source: Path, folder: Path, build: str) -> subprocess.CompletedProcess[str]:
    cargo = folder / "cargo"
    real = shlex.quote(str(shutil.which("cargo")))
    cargo.write_text(f'#!/bin/sh\n[ "$1" = build ] || exec {real} "$@"\n{build}\n')
    cargo.chmod(0o755)
    variables = {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}"}
    variables.pop("PYTHONPATH", None)
    command = [sys.executable, "-m", "pip", "install", "--no-index", "--disable-pip-version-check"]
    command += ["--target", str(folder / "site"), str(source)]
    return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)


def test_pip_installs_the_source_distribution_as_pando_fs(tmp_path):
    source = tmp_path / backend.build_sdist(str(tmp_path))
    library = Path(os.environ["PANDO_BIN"]).with_name(LIBRARY)
    message = json.dumps({"reason": "compiler-artifact", "filenames": [str(library)]})
    done = pip_install(source, tmp_path, f"echo {shlex.quote(message)}")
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
