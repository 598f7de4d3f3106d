"""One `pando` program: its verbs, and the processes that it keeps running."""

import json
import re
import subprocess
from functools import cached_property
from pathlib import Path
from typing import Any

from soak.cluster import COMMAND_SECONDS
from soak.process import Process
from soak.waiting import SoakError, expect, retry

from .jobs import ROOT, require


class Service(Process):
    """A server or a mount. All processes of one name share a log."""

    def __init__(self, name: str, command: list[str]) -> None:
        super().__init__(command, ROOT / f"{name}.log")
        self.start()

    def output(self) -> str:
        return self._output()

    def is_ready(self) -> bool:
        self.check_alive()
        return "is ready at" in self._output()

    def send_kill(self) -> None:
        """Sends SIGKILL without waiting, so that several processes die at the same moment."""
        if self._child:
            self._child.kill()


class Mount(Service):
    def __init__(self, point: Path, command: list[str]) -> None:
        point.mkdir(exist_ok=True)
        self.point = point
        super().__init__(point.name, command)

    def kill(self) -> None:
        super().kill()
        # A process that was killed early has mounted nothing.
        subprocess.run(["umount", "-ncil", self.point], capture_output=True, check=False)


def kill_together(services: list[Service]) -> None:
    for service in services:
        service.check_alive()
    for service in services:
        service.send_kill()
    for service in services:
        service.kill()


class Program:
    def __init__(self, path: str | Path) -> None:
        self.path = str(path)

    @cached_property
    def version(self) -> str:
        return self.run("--version").split()[1]

    def command(self, *words: object) -> list[str]:
        return [self.path, *map(str, words)]

    def attempt(self, *words: object) -> subprocess.CompletedProcess[str]:
        """Runs a verb that may fail."""
        command = self.command(*words)
        try:
            return subprocess.run(
                command, capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False
            )
        except subprocess.TimeoutExpired:
            raise SoakError(f"`{' '.join(command)}` does not end") from None

    def run(self, *words: object) -> str:
        done = self.attempt(*words)
        require(done.returncode == 0, f"`{' '.join(done.args)}`: {done.stderr or done.stdout}")
        return done.stdout

    def ask(self, *words: object) -> Any:
        """Runs a verb once and returns its JSON. Raises NotYetError if it prints none."""
        done = self.attempt(*words, "--json")
        require(done.returncode in (0, 1), f"`{' '.join(done.args)}`: {done.stderr}")
        expect(done.stdout, done.stderr.strip())
        return json.loads(done.stdout)

    def ask_until_answered(self, *words: object) -> Any:
        return retry(f"`{' '.join(self.command(*words))}`", lambda: self.ask(*words))

    def refusal(self, about: str, *words: object) -> str:
        """Requires that a verb fails with one line that matches a pattern, and returns it."""
        done = self.attempt(*words)
        lines = done.stderr.splitlines()
        require(
            done.returncode == 1 and len(lines) == 1 and re.search(about, lines[0]),
            f"`{' '.join(done.args)}` must refuse in one sentence with '{about}'; "
            f"it exited with {done.returncode}: {done.stderr or done.stdout}",
        )
        return lines[0]
