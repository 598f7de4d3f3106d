"""Records or checks the verbs, flags and environment variables of the program PANDO.

flags.py PANDO         prints them, one verb a line
flags.py PANDO FILE... names those of the files that PANDO does not accept
"""

import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

TOP = "(top)"


@cache
def run(pando: str, *args: str) -> str:
    env = {"PATH": "/usr/bin:/bin", "HOME": "/nonexistent"}
    done = subprocess.run(
        [pando, *args], capture_output=True, text=True, timeout=20, env=env, check=False
    )
    return done.stdout + done.stderr


def options(help_text: str) -> list[str]:
    """The flags and environment variables that a help text names."""
    flags = re.findall(r"(?<![\w-])(--[a-z][a-z0-9-]+)", help_text.split("Options:", 1)[-1])
    variables = re.findall(r"\[env: (PANDO_\w+)=", help_text)
    return sorted(set(flags)) + sorted(set(variables))


def rows(pando: str, *verb: str) -> Iterator[str]:
    text = run(pando, *verb, "--help")
    yield "\t".join([" ".join(verb) or TOP, *options(text)])
    commands = text.partition("Commands:")[2].partition("Options:")[0]
    for name in re.findall(r"^  ([a-z][a-z0-9-]*) ", commands, re.MULTILINE):
        if name != "help":
            yield from rows(pando, *verb, name)


def missing(pando: str, row: str) -> Iterator[str]:
    name, *released = row.split("\t")
    verb = [] if name == TOP else name.split()
    text = run(pando, *verb, "--help")
    if "Usage:" not in text:
        yield f"verb {name}"
        return
    for option in sorted(set(released) - set(options(text))):
        # A flag that the help hides may still be accepted. The parser names the first unknown one.
        refusal = f"unexpected argument '{option}"
        if option.startswith("PANDO_") or refusal in run(pando, *verb, option, "--no-such-flag"):
            yield f"{name} {option}"


def main() -> int:
    match sys.argv[1:]:
        case [pando]:
            print(*rows(pando), sep="\n")
            return 0
        case [pando, *files]:
            released = [row for file in files for row in Path(file).read_text().splitlines()]
            gone = [item for row in released for item in missing(pando, row)]
            verbs = {row.partition("\t")[0] for row in released}
            print(f"{len(verbs)} verbs, {len(gone)} verbs or flags are gone", *gone, sep="\n")
            return int(bool(gone))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    sys.exit(main())
