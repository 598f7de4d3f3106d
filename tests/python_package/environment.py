"""Installs the libraries that the tests need, once, and the wheel of this build, each time.

PyPI has only PyTorch's build for CUDA, whose libraries take gigabytes. The tests use the CPU, so
stand-ins replace most of them. A stand-in ends the process if it is called.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from package.shell import output
from package.wheel import wheel

# Without their dependencies, so the list is complete.
LIBRARIES = """
    filelock==4.7.0 fsspec==2026.9.0 iniconfig==2.3.1 jinja2==3.1.6 markupsafe==3.0.4 mpmath==1.3.0
    networkx==3.6.1 numpy==2.4.6 nvidia-cuda-cupti==13.0.85 nvidia-cuda-runtime==13.0.96
    packaging==26.4 pluggy==1.7.0 pygments==2.21.1 pytest==9.2.0 sympy==1.14.0 torch==2.16.0
    typing-extensions==4.16.0
"""
CUDA_LIBRARY = re.compile(r"Shared library: \[(lib(?!cudart|cupti|cuda\.so)(?:cu|nccl|nv).*?)\]")
CUDA_FUNCTION = re.compile(r"cu[A-Zbdfrs]|nccl|nvrtc|nvshmem|nvJitLink")


def home() -> Path:
    return Path(os.environ["PANDO_CACHE"], "python")


def python() -> Path:
    return home() / "bin/python"


def _pip(*words: object) -> None:
    quiet = ("--quiet", "--disable-pip-version-check", "--root-user-action=ignore")
    output(python(), "-m", "pip", "install", *quiet, "--no-deps", "--no-compile", *words)


def _symbols(which: str, libraries: list[Path]) -> set[str]:
    lines = output("nm", "--dynamic", "--format=just-symbols", which, *libraries).splitlines()
    return {line.partition("@")[0] for line in lines if CUDA_FUNCTION.match(line)}


def _add_cuda_stand_ins(packages: Path) -> None:
    folder = packages / "torch/lib"
    own = sorted(folder.glob("*.so"))
    real = [
        *packages.glob("nvidia/*/lib/libcudart.so.*"),
        *packages.glob("nvidia/*/lib/libcupti.so.*"),
    ]
    missing = _symbols("--undefined-only", own) - _symbols("--defined-only", own + real)
    source = "void abort(void);\n" + "".join(
        f"void {name}(void) {{ abort(); }}\n" for name in missing
    )
    names = sorted(set(CUDA_LIBRARY.findall(output("readelf", "--wide", "--dynamic", *own))))
    for name in names:
        command = ["gcc", "-shared", "-fPIC", f"-Wl,-soname,{name}", "-xc", "-", "-o", name]
        subprocess.run(command, input=source, text=True, cwd=folder, check=True)
        source = "int stand_in;"


def install() -> None:
    installed = home() / "installed"
    if not installed.exists() or installed.read_text() != LIBRARIES:
        print(f"installing PyTorch, fsspec and pytest into {home()}", file=sys.stderr)
        output(sys.executable, "-m", "venv", "--clear", home())
        _pip(*LIBRARIES.split())
        _add_cuda_stand_ins(next(home().glob("lib/python3*/site-packages")))
        installed.write_text(LIBRARIES)
    program = Path(os.environ["PANDO_BIN"]).absolute()
    with tempfile.TemporaryDirectory(prefix="pando-wheel-") as scratch:
        made = wheel(program, output(program, "--version").split()[1], 1, Path(scratch))
        _pip("--force-reinstall", made)
        shutil.copyfile(made, home() / "pando.whl")
