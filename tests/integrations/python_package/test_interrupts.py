# mypy: allow-untyped-defs, allow-untyped-calls, allow-untyped-decorators, allow-subclassing-any
# mypy: disable-error-code="import-not-found, var-annotated"
"""Ctrl-C ends a call while the server is silent."""

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import harness
import pando
from harness.waiting import wait_until

# It counts the calls of its handler, and checks that the handler is in place again afterwards.
PROGRAM = """
import signal, sys, pando
calls = []
def handler(*_):
    calls.append(1)
    raise KeyboardInterrupt
signal.signal(signal.SIGINT, handler)
fs, d = pando.connect(sys.argv[1]), sys.argv[2]
file = fs.open(f"{d}/new", "wb") if "file" in sys.argv[3] else None
print(flush=True)
input()
try:
    print(flush=True)
    exec(sys.argv[3])
except KeyboardInterrupt:
    try:
        signal.raise_signal(signal.SIGINT)
    except KeyboardInterrupt:
        print("interrupted", len(calls))
"""
THROUGH_A_MOUNT = [
    "fs.write(f'{d}/0', b'x')",
    "fs.write_many({f'{d}/{n}': b'x' for n in range(4)})",
    "fs.read_into(f'{d}/0', bytearray(4 << 20))",
    "fs.read_many([f'{d}/{n}' for n in range(4)])",
    # The socket leaves these paths to system calls.
    "fs.read_many([f'{d}/./{n}' for n in range(4)])",
    "fs.stat_many([f'{d}/./{n}' for n in range(4)])",
    "fs.list_directory(f'{d}/.')",
    "fs.checkpoints(d)",
    "fs.checkpoint(f'{d}/step').__enter__()",
]
IN_PROCESS = ["file.write(b'x'); file.close()", "fs.checkpoint(f'{d}/step').__enter__()"]
# Without an interrupt, a call fails after 30 s.
EXIT_SECONDS_MAX = 25


def is_asleep(process):
    """Whether the main thread waits interruptibly, and no thread runs."""
    stats = [Path(f"/proc/{process.pid}/stat"), *Path(f"/proc/{process.pid}/task").glob("*/stat")]
    try:
        states = [stat.read_text().rpartition(") ")[2][0] for stat in stats]
    except OSError:
        return False
    return states[0] == "S" and "R" not in states


def test_interrupt_ends_each_call_and_reaches_the_handler_once():
    with harness.up() as up, up.mounted() as point, ExitStack() as stack:
        calls = [(point, call) for call in THROUGH_A_MOUNT]
        calls += [(up.address, call) for call in IN_PROCESS]
        with pando.connect(up.address) as fs:
            for number in range(len(calls)):
                fs.mkdir(str(number))
                fs.write_many({f"{number}/{name}": b"x" for name in range(4)})
        processes = []
        for number, (target, call) in enumerate(calls):
            words = [sys.executable, "-c", PROGRAM, os.fspath(target), str(number), call]
            process = subprocess.Popen(words, stdin=-1, stdout=-1, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            processes.append(process)
        for process in processes:
            process.stdout.readline()
        up.process.pause()
        stack.callback(up.process.resume)
        for process in processes:
            print(file=process.stdin, flush=True)
            process.stdout.readline()
        # As with `os.listdir`, a signal during a system call that still succeeds ends no later one.
        time.sleep(1)
        for process in processes:
            wait_until("the call waits", lambda process=process: is_asleep(process))
            process.send_signal(signal.SIGINT)
        deadline = time.monotonic() + EXIT_SECONDS_MAX
        for process, (_, call) in zip(processes, calls, strict=True):
            said, _ = process.communicate(timeout=max(deadline - time.monotonic(), 1))
            assert said == "interrupted 2\n", call
