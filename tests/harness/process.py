"""A verb that keeps running, with its log. It can be started again after it has ended."""

import json
import os
import re
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from .program import environment
from .waiting import WAIT_SECONDS, HarnessError, expect, retry, wait_until

# What every release prints when it serves: a sentence, or with `--json` its first object.
READY_LINE = re.compile(r"^(.*is ready at.*|\{.*\})\n", re.MULTILINE)
OUTPUT_CHARACTERS_SHOWN = 2000
# A mount's write buffers begin here in its state.
RECORDS_BYTES = 2 << 30


def _with_children(pid: int) -> Iterator[tuple[Path, list[str]]]:
    """The folders of a process and of its children, with the fields of `stat` after the name."""
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text().rpartition(")")[2].split()
        except (FileNotFoundError, ProcessLookupError):
            continue
        if str(pid) in (stat.parent.name, fields[1]):
            yield stat.parent, fields


def cpu_seconds(pid: int) -> float:
    """Of a process and its running children. JuiceFS serves a mount from a child."""
    ticks = sum(int(fields[11]) + int(fields[12]) for _, fields in _with_children(pid))
    return ticks / os.sysconf("SC_CLK_TCK")


def thread_cpu_seconds(pid: int) -> dict[str, float]:
    """The same for each thread, by its id and name. It is exact to nanoseconds."""
    seconds = {}
    for process, _ in _with_children(pid):
        for thread in process.glob("task/*"):
            with suppress(FileNotFoundError, ProcessLookupError):
                name = (thread / "comm").read_text().strip()
                nanoseconds = int((thread / "schedstat").read_text().split()[0])
                seconds[f"{thread.name} {name}"] = nanoseconds / 1e9
    return seconds


def free_port() -> int:
    """For programs that cannot take port 0. Another process may take the port first."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


class Process:
    def __init__(self, command: list[str], log: Path) -> None:
        self.command = command
        self.log = log
        # None before the start, and after an end that the test has asked for.
        self._child: subprocess.Popen[bytes] | None = None
        self._log_offset = 0

    def launch(self) -> None:
        """Starts the process without waiting for it."""
        env = environment("PANDO_LOG")
        with self.log.open("ab") as log:
            self._log_offset = log.tell()
            self._child = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env
            )

    def start(self) -> None:
        self.launch()
        try:
            self.wait_ready()
        except BaseException:
            self.kill()
            raise

    @property
    def pid(self) -> int:
        assert self._child, f"{self.log.stem} does not run"
        return self._child.pid

    @property
    def serving_pid(self) -> int:
        """The process that does the work."""
        return self.pid

    @property
    def ready(self) -> Any:
        """The JSON that a verb with `--json` has printed when it became ready."""
        line = READY_LINE.search(self.output())
        assert line, f"{self.log.stem} is not ready"
        return json.loads(line[0])

    def output(self) -> str:
        """The output of the process since its last start."""
        with self.log.open("rb") as log:
            log.seek(self._log_offset)
            return log.read().decode(errors="replace")

    def _last_output(self) -> str:
        return self.output()[-OUTPUT_CHARACTERS_SHOWN:]

    def check_alive(self) -> None:
        if self._child and (code := self._child.poll()) is not None:
            raise HarnessError(f"{self.log.stem} exited with {code}: {self._last_output()}")

    def is_ready(self) -> bool:
        self.check_alive()
        return bool(READY_LINE.search(self.output()))

    def wait_ready(self) -> None:
        retry(f"the start of {self.log.stem}", lambda: expect(self.is_ready(), self._last_output()))

    def send(self, number: signal.Signals) -> None:
        """Sends a signal, unless the process has ended."""
        if self._child:
            self._child.send_signal(number)

    def pause(self) -> None:
        """Returns when all its threads have stopped."""
        self.send(signal.SIGSTOP)
        os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self) -> None:
        self.send(signal.SIGCONT)

    def wait(self, seconds: float = WAIT_SECONDS) -> int:
        """Waits for an expected end, and returns the exit code."""
        assert self._child, f"{self.log.stem} does not run"
        try:
            code = self._child.wait(seconds)
        except subprocess.TimeoutExpired:
            raise HarnessError(f"{self.log.stem} does not end: {self._last_output()}") from None
        self._child = None
        return code

    def stop(self, seconds: float = WAIT_SECONDS) -> None:
        """Sends SIGTERM and requires a clean exit."""
        self.send(signal.SIGTERM)
        if (code := self.wait(seconds)) != 0:
            raise HarnessError(f"{self.log.stem} exited with {code}: {self._last_output()}")

    def kill(self) -> None:
        if self._child:
            self.send(signal.SIGKILL)
            self.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Ends the process in order, with any exit code."""
        try:
            if self._child:
                self.send(signal.SIGTERM)
                self.wait()
        finally:
            self.kill()


class Mount(Process):
    """`pando mount` or `pando up`. A kill leaves no dead mount."""

    def __init__(self, command: list[str], log: Path, point: Path) -> None:
        super().__init__(command, log)
        self.point = point

    def workers(self) -> list[int]:
        """The children of the keeper, the oldest first. Releases before 0.3.0 have none."""
        children = Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text()
        return [int(child) for child in children.split()]

    @property
    def serving_pid(self) -> int:
        return [self.pid, *self.workers()][-1]

    def pause(self) -> None:
        threads = Path(f"/proc/{self.serving_pid}/task")

        def is_stopped() -> bool:
            with suppress(FileNotFoundError, ProcessLookupError):
                return all(") T " in stat.read_text() for stat in threads.glob("*/stat"))
            return False

        os.kill(self.serving_pid, signal.SIGSTOP)
        wait_until("the pause of the mount", is_stopped)

    def resume(self) -> None:
        os.kill(self.serving_pid, signal.SIGCONT)

    def crash(self) -> None:
        """Kills the worker, and waits until its successor serves."""
        worker = self.serving_pid
        os.kill(worker, signal.SIGKILL)
        self.wait_for_successor(worker)

    def crash_and_lose_buffers(self) -> None:
        """The same, as if so many successors had died that the mount has dropped its buffers."""
        self.pause()
        for descriptor in Path(f"/proc/{self.serving_pid}/fd").iterdir():
            if "pando-state" in os.readlink(descriptor):
                os.truncate(descriptor, RECORDS_BYTES)
        self.crash()

    def wait_for_successor(self, worker: int) -> None:
        def serves() -> bool:
            self.check_alive()
            workers = self.workers()
            if not workers or worker in workers:
                return False
            return bool(re.search(rf"started: mount .* pid={workers[-1]}$", self.output(), re.M))

        wait_until("the next worker", serves)

    def kill(self) -> None:
        # A killed worker can be stuck in a notification. Only -f then ends the waiting calls.
        flags = "-ncilf" if self._child else "-ncil"
        super().kill()
        # This fails if the process has not mounted yet, or has unmounted.
        subprocess.run(["umount", flags, self.point], capture_output=True, check=False)
