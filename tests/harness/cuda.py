"""Stand-ins for the CUDA libraries that PyTorch links.

PyPI has only PyTorch's build for CUDA, whose libraries take gigabytes. The tests use the CPU, so
stand-ins replace most of them. A stand-in ends the process if it is called.
"""

import re
import subprocess
from pathlib import Path

from package.shell import output

CUDA_LIBRARY = re.compile(r"Shared library: \[(lib(?!cudart|cupti|cuda\.so)(?:cu|nccl|nv).*?)\]")
CUDA_FUNCTION = re.compile(r"cu[A-Zbdfrs]|nccl|nvrtc|nvshmem|nvJitLink")


def _symbols(which: str, libraries: list[Path]) -> set[str]:
    lines = output("nm", "--dynamic", "--format=just-symbols", which, *libraries).splitlines()
    return {line.partition("@")[0] for line in lines if CUDA_FUNCTION.match(line)}


def add_stand_ins(packages: Path) -> None:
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
