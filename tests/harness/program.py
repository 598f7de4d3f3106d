"""The program under test: its verbs, and the processes that keep running."""

import json
import os
import socket
import subprocess
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Self, TypeVar

# Generous, because tests share their machine with builds.
WAIT_SECONDS = 120
STOP_SECONDS = 30

T = TypeVar("T")
Variables = Mapping[str, str] | None


def program() -> str:
    return os.path.abspath(os.environ["PANDO_BIN"])


def _environment(more: Variables) -> dict[str, str]:
    """Without the caller's own settings, which would act as flags."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("PANDO_")}
    return {**kept, **(more or {})}


def attempt(
    *words: object, env: Variables = None, stdin: str = ""
) -> subprocess.CompletedProcess[str]:
    """Runs a verb that may fail."""
    return subprocess.run(
        [program(), *map(str, words)],
        input=stdin,
        capture_output=True,
        text=True,
        errors="replace",
        env=_environment(env),
        timeout=WAIT_SECONDS,
        check=False,
    )


def run(*words: object, env: Variables = None, stdin: str = "") -> str:
    """Runs a verb that must succeed, and returns its output."""
    done = attempt(*words, env=env, stdin=stdin)
    if done.returncode != 0:
        raise AssertionError(f"{done.args} exited with {done.returncode}: {done.stderr}")
    return done.stdout


def ask(*words: object, env: Variables = None) -> Any:
    """Like `run`, with `--json`."""
    return json.loads(run(*words, "--json", env=env))


def wait_until(what: str, check: Callable[[], T | None], seconds: float = WAIT_SECONDS) -> T:
    """Returns the first true result of `check`."""
    deadline = time.monotonic() + seconds
    while not (result := check()):
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {seconds} s for {what}")
        time.sleep(0.02)
    return result


def free_port() -> int:
    """For programs that cannot take port 0. Another process may take the port first."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


class Service:
    """A verb that keeps running. `ready` is the first line of JSON that it prints."""

    def __init__(
        self, log: Path, *words: object, env: Variables = None, mount: Path | None = None
    ) -> None:
        self.log, self.words, self.env, self.mount = log, words, env, mount
        self.start()

    def start(self, *more: object) -> None:
        """Also starts it again after `stop` or `kill`. Later flags cannot repeat earlier ones."""
        output = self.log.with_suffix(".out")
        with output.open("wb") as out, self.log.open("ab") as errors:
            self.process = subprocess.Popen(
                [program(), *map(str, (*self.words, *more)), "--json"],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=errors,
                env=_environment(self.env),
            )

        def first_line() -> str | None:
            line, end, _ = output.read_text().partition("\n")
            if not end and self.process.poll() is not None:
                raise AssertionError(f"{self.words} ended at its start: {self.log.read_text()}")
            return line if end else None

        try:
            self.ready: dict[str, Any] = json.loads(wait_until(f"{self.words}", first_line))
        except BaseException:
            self.kill()
            raise

    def kill(self) -> None:
        self.process.kill()
        if self.mount:
            subprocess.run(["umount", "-ncil", self.mount], capture_output=True, check=False)
        self.process.wait()

    def stop(self) -> int:
        """Sends SIGTERM, and SIGKILL if that does not help. Returns the exit status."""
        self.process.terminate()
        try:
            return self.process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            return -9
        finally:
            self.kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
