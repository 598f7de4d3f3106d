"""usage: python3 -m python_package workers|bench [ARGS]

Runs a tool with PyTorch and the wheel of this build. `install` only installs them.
"""

import os
import sys

from harness import libraries


def main(tool: str = "", *arguments: str) -> None:
    if tool not in ("install", "workers", "bench"):
        sys.exit(__doc__)
    libraries.install(libraries.TORCH_GROUPS)
    variables = libraries.variables(libraries.install_wheel())
    if tool != "install":
        command = [str(libraries.python()), "-Pm", f"python_package.{tool}", *arguments]
        os.execve(command[0], command, variables)


main(*sys.argv[1:])
