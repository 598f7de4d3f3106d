"""A server or mount process with its log. An unexpected exit fails the run."""

import os
import signal
import subprocess
from pathlib import Path

from .waiting import TIMEOUT_SECONDS, SoakError, expect, retry


class Process:
    def __init__(self, command: list[str], log: Path) -> None:
        self.log = log
        self._command = command
        self._child: subprocess.Popen[bytes] | None = None
        self._log_offset = 0

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._log_offset = log.tell()
            self._child = subprocess.Popen(
                self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def _output(self) -> str:
        """The output of the process since its last start."""
        with self.log.open("rb") as log:
            log.seek(self._log_offset)
            return log.read().decode(errors="replace")

    def check_alive(self) -> None:
        if self._child and (code := self._child.poll()) is not None:
            raise SoakError(f"{self.log.stem} exited with {code}: {self._output()[-500:]}")

    def wait_ready(self) -> None:
        def attempt() -> None:
            self.check_alive()
            output = self._output()
            expect("is ready at" in output, output[-500:])

        retry(f"the start of {self.log.stem}", attempt)

    def pause(self) -> None:
        """Returns when all its threads have stopped."""
        assert self._child
        self._child.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self._child.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self) -> None:
        assert self._child
        self._child.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        child, self._child = self._child, None
        if child:
            child.kill()
            child.wait()

    def stop(self) -> None:
        """Stops the process with SIGTERM and requires a clean exit."""
        assert self._child
        self._child.terminate()
        try:
            if self._child.wait(TIMEOUT_SECONDS) != 0:
                self.check_alive()
        except subprocess.TimeoutExpired:
            raise SoakError(f"{self.log.stem} does not end on SIGTERM") from None
        self._child = None
