"""Runs the programs that packaging needs."""

import subprocess
import sys
from pathlib import Path

CHECKOUT = Path(__file__).absolute().parent.parent


def output(*command: object, cwd: Path = CHECKOUT) -> str:
    words = [str(word) for word in command]
    done = subprocess.run(words, cwd=cwd, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"{' '.join(words)} failed: {done.stderr.strip()}")
    return done.stdout
