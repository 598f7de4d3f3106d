"""Measures Pando beside JuiceFS on a stand-in for S3. Needs root and 12 GiB of free memory.

JuiceFS needs `redis-server`, and `juicefs` in JUICEFS, ~/.cache/pando/juicefs-venv or PATH.
Run:ai's streamer needs a Python that has it, in STREAMER_PYTHON or ~/.cache/pando/streamer-venv.
"""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import traceback
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from harness import sandbox
from harness.s3_emulator import FAR, S3_VARIABLES, SLOW_EVERY, Store, wait_quiet
from harness.waiting import HarnessError

from ..figures import FILE_VARIABLE, record
from . import report, streamer
from .floors import MIB, REQUEST_BYTES
from .loads import CHECKPOINT, DEFAULT_BUFFER_BYTES, LOADS, SLOW_MOTION, UPLOADS
from .report import Figure
from .systems import JuiceFS, Pando, System

SYSTEMS: dict[str, type[System]] = {"pando": Pando, "juicefs": JuiceFS}
STREAMER = "streamer"
CERTIFICATE_FILE = "store.pem"
# Longer than the 5 s for which Pando's server collects small files before it uploads them.
QUIET_SECONDS = 7
# A run of both systems takes less than ten minutes.
RUN_SECONDS_MAX = 3600
LEGEND = (
    f"The store: {FAR.get_seconds * 1000:.0f} ms to the first byte, "
    f"{FAR.put_seconds * 1000:.0f} ms for a PUT, {1e-6 / FAR.byte_seconds:.0f} MB/s a connection,\n"
    f"  and {FAR.tail_seconds * 1000:.0f} ms more for one request in {SLOW_EVERY}.\n"
    f"A checkpoint has {CHECKPOINT.size // MIB} MiB. CPU seconds are those of the mount.\n"
    f"Slow motion: the store is {SLOW_MOTION} times slower and has no slow requests; "
    f"times are divided by {SLOW_MOTION}.\n"
    f"Best possible: without CPU time, with requests of {REQUEST_BYTES // MIB} MiB,\n"
    f"  and with {DEFAULT_BUFFER_BYTES // MIB} MiB of buffers unless the load has more."
)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="./dev bench --far", description=__doc__)
    add = parser.add_argument
    add(
        "--only",
        nargs="+",
        choices=LOADS,
        default=list(LOADS),
        metavar="NAME",
        help="some of: %(choices)s",
    )
    add(
        "--systems", nargs="+", choices=[*SYSTEMS, STREAMER], help="default: all that are installed"
    )
    folder = os.environ.get("TMPDIR", "/var/tmp")
    add("--dir", type=Path, default=folder, help="for metadata and caches (%(default)s)")
    add("--json", type=Path, metavar="FILE", help="write the rows")
    add("--plot", type=Path, metavar="FILE", help="draw the rates, as SVG")
    add("--inside", type=Path, help=argparse.SUPPRESS)
    return parser.parse_args()


def find_programs(wanted: list[str] | None) -> dict[str, str]:
    pando = shutil.which(os.environ.get("PANDO_BIN", ""))
    venv = f"{os.environ.get('PANDO_CACHE')}/juicefs-venv/bin/juicefs"
    juicefs = shutil.which(os.environ.get("JUICEFS") or shutil.which(venv) or "juicefs")
    programs = {}
    if not wanted or "pando" in wanted:
        if not pando:
            raise HarnessError("PANDO_BIN names no program; unset it and run ./dev bench --far")
        programs["pando"] = pando
    if not wanted or "juicefs" in wanted:
        if juicefs and shutil.which("redis-server"):
            programs["juicefs"] = juicefs
        elif wanted:
            raise HarnessError("juicefs or redis-server is not installed; see --help")
        else:
            print("juicefs or redis-server is not installed, so JuiceFS is left out", flush=True)
    if not wanted or STREAMER in wanted:
        venv = f"{os.environ.get('PANDO_CACHE')}/streamer-venv/bin/python"
        if python := shutil.which(os.environ.get("STREAMER_PYTHON") or venv):
            programs[STREAMER] = python
        elif wanted:
            raise HarnessError("Run:ai's streamer is not installed; see --help")
    return programs


def supervise(args: argparse.Namespace) -> bool:
    """Starts the run in a sandbox, and keeps its folder if it fails."""
    programs = find_programs(args.systems)
    sandbox.check_requirements()
    folder = Path(tempfile.mkdtemp(prefix="pando-far-", dir=args.dir)).resolve()
    for name, program in programs.items():
        (folder / name).symlink_to(os.path.abspath(program))
    again = [*sys.argv[1:], "--systems", *programs, f"--inside={folder}"]
    passed = False
    try:
        passed = sandbox.run([sys.executable, "-BP", "-m", "benches.far", *again], RUN_SECONDS_MAX)
    finally:
        if passed:
            shutil.rmtree(folder)
        else:
            print(f"far: the logs are kept in {folder}", file=sys.stderr)
    return passed


class SystemRun:
    """The loads on one system. A load that fails does not stop the others."""

    def __init__(self, name: str, folder: Path) -> None:
        self.name = name
        self.folder = folder
        self.figures: dict[str, list[Figure]] = {}
        self.has_failed = False

    def advance(self, load: str) -> Iterator[Store]:
        """Runs a load, and yields its store when it waits for uploads."""
        folder = self.folder / f"{self.name}-{load}"
        folder.mkdir()
        self.figures[load] = []
        try:
            with ExitStack() as processes:
                program = (self.folder / self.name).readlink()
                certificate = self.folder / CERTIFICATE_FILE if load.endswith("-https") else None
                system = SYSTEMS[self.name](program, folder, processes, certificate)
                for step in LOADS[load](system):
                    if step is UPLOADS:
                        yield system.store
                        continue
                    self.figures[load].append(step)
                    record(step.load, step.value, step.unit)
                    result = f"{report.number(step.value)} {step.unit}"
                    print(f"{system.name}: {step.load}: {result}", file=sys.stderr)
        except (HarnessError, OSError):
            self.has_failed = True
            print(f"far: {load} failed on {self.name}: {traceback.format_exc()}", file=sys.stderr)

    def all_figures(self) -> list[Figure]:
        return [figure for own in self.figures.values() for figure in own]


def measure(runs: list[SystemRun], loads: list[str]) -> None:
    """The systems take turns in each load, because the speed of a shared machine drifts."""
    turns = [run.advance(load) for load in loads for run in runs]
    waiting = [store for turn in turns if (store := next(turn, None))]
    wait_quiet(waiting, QUIET_SECONDS)
    for turn in turns:
        assert next(turn, None) is None, "a load waits for uploads only once"


def trust_new_certificate(path: Path) -> None:
    """The file has the store's key too."""
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "-")
    name = ("-subj", "/CN=store", "-addext", "subjectAltName=IP:127.0.0.1")
    use = ("-addext", "basicConstraints=CA:FALSE")
    path.write_text(sandbox.tool("openssl", "req", "-x509", *key, *name, *use))
    os.environ["SSL_CERT_FILE"] = str(path)


def execute(args: argparse.Namespace) -> bool:
    sandbox.prepare(args.inside)
    # None of the caller's settings for AWS, git or proxies may reach the systems.
    for name in os.environ.keys() - {"PATH", "PYTHONPATH", "PANDO_LOG", FILE_VARIABLE}:
        del os.environ[name]
    os.environ.update(S3_VARIABLES, HOME=str(args.inside))
    loads = [load for load in LOADS if load in args.only]
    trust_new_certificate(args.inside / CERTIFICATE_FILE)
    runs = [SystemRun(name, args.inside) for name in args.systems if name in SYSTEMS]
    measure(runs, loads)
    figures = {SYSTEMS[run.name].name: run.all_figures() for run in runs}
    mounted = list(figures)
    if STREAMER in args.systems and "pretrained" in loads:
        python = (args.inside / STREAMER).readlink()
        figures[streamer.NAME] = streamer.measure(python, args.inside / "plain-objects")
    rows = report.merge(figures)
    print(report.table(rows, list(figures)), LEGEND, sep="\n\n")
    if args.json:
        args.json.write_text(report.as_json(rows))
    if args.plot:
        args.plot.write_text(report.plot(rows, mounted))
    return not any(run.has_failed for run in runs)


def main() -> int:
    args = parse_arguments()
    try:
        if args.inside:
            return int(not execute(args))
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        return int(not supervise(args))
    except (HarnessError, OSError) as error:
        sys.exit(f"far: {error}")
    except KeyboardInterrupt:
        sys.exit("far: interrupted")


if __name__ == "__main__":
    sys.exit(main())
