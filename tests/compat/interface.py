"""Records or checks JSON keys, configuration keys, mount options, attributes and metrics.

interface.py PANDO            prints those of the program PANDO, one a line
interface.py PANDO FILE...    names the lines of the files that PANDO has lost

It runs every verb on a cluster of its own, on the loopback interface. A step that fails records
nothing, so the same steps also record a release that lacks some of them.
"""

import contextlib
import http.client
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

TIMEOUT_SECONDS = 60
GROUPS_OF_VERBS = {"cert", "checkpoint", "cluster", "node", "shard", "snapshot", "trash"}
ATTRIBUTES = """pando.staged pando.staging pando.metrics pando.created pando.origin pando.root_uid
    system.pando.metrics system.pando.origin"""
CONFIG_KEYS = """advertise="127.0.0.1:1" allow_remote=true cache_bytes=268435456 cache_memory="256M"
    confirm_reads=true data="d" http="127.0.0.1:1" http_allow_remote=true join=["127.0.0.1:1"]
    labels.machine="m" labels.node="n" labels.rack="r" labels.zone="z" listen="127.0.0.1:1" log="l"
    machine="m" object_store="file:///o" rack="r" replicas=3 s3_endpoint="http://127.0.0.1:1"
    slow_operation="1s" tls="t" tls={ca="a",cert="c",key="k"} token_file="t" trim_rate=100
    zone="z" """
# Each line is the option list of one mount.
MOUNT_OPTIONS = """defaults,rw,auto,noauto,nofail,_netdev,dev,suid,exec,allow_other,x-a
    user,nouser,users,owner,group
    nousers,noowner,nogroup,comment=a,async,diratime,nodiratime,norelatime
    atime,noatime,relatime,strictatime,lazytime
    ro,memory_max=256M,memory_log=memory,local_cache=cache,local_cache_size=1G,no_passthrough
    staging=staging2,staging_size=1G,staged=p,async_close,root_squash
    nosuid,nodev,noexec,sync_names,no_cache,all_squash=1:1
    retry=1,bg,fg,http=ADDRESS,http_allow_remote,slow_operation=2s"""


def key_paths(value: object, path: str = "") -> Iterator[str]:
    """The path and type of every value in a JSON document, like `.nodes[].id number`."""
    match value:
        case dict():
            for key, inner in value.items():
                # The keys of `pando top` are series, whose labels depend on the load.
                yield from key_paths(inner, f"{path}.{key.partition('{')[0]}")
        case list():
            yield f"{path or '.'} list"
            for inner in value:
                yield from key_paths(inner, f"{path}[]")
        case bool():
            yield f"{path} boolean"
        case int() | float():
            # A shard's load is null until it has been measured.
            yield path if path.endswith(".ops_per_second") else f"{path} number"
        case str():
            yield f"{path} string"
        case _:
            yield path


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError
        time.sleep(0.1)


class Recorder:
    """Runs the program in the current folder and collects the lines of its interface."""

    def __init__(self, pando: Path, cleanup: contextlib.ExitStack) -> None:
        self.pando, self.cleanup = pando, cleanup
        self.lines: set[str] = set()
        self.failures: dict[str, str] = {}
        self.env = {"PATH": os.environ["PATH"], "HOME": str(Path.cwd())}

    def run(self, words: str) -> subprocess.CompletedProcess[str]:
        command = [str(self.pando), *words.split()]
        return subprocess.run(
            command,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            env=self.env,
            check=False,
        )

    def record_json(self, words: str, output: str, errors: str) -> Any:
        if not output:
            self.failures[words] = errors
            return None
        parts, answer = words.split(), json.loads(output)
        verb = " ".join(parts[: 2 if parts[0] in GROUPS_OF_VERBS else 1])
        self.lines.update(f"json\t{verb}\t{path}" for path in key_paths(answer))
        return answer

    def verb(self, words: str) -> Any:
        done = self.run(f"{words} --json")
        return self.record_json(words, done.stdout, done.stderr)

    def verbs(self, lines: str) -> None:
        for line in lines.splitlines():
            self.verb(line.strip())

    def serve(self, words: str) -> Any:
        """Starts a verb that keeps running, and returns its first answer."""
        with tempfile.NamedTemporaryFile() as out, tempfile.NamedTemporaryFile() as err:
            command = [str(self.pando), *words.split(), "--json"]
            child = subprocess.Popen(command, stdout=out, stderr=err, env=self.env)
            self.cleanup.callback(child.wait)
            self.cleanup.callback(child.kill)
            output = Path(out.name)
            wait_for(lambda: output.read_text().endswith("}\n") or child.poll() is not None)
            return self.record_json(words, output.read_text(), Path(err.name).read_text())

    def mount_point(self, name: str) -> Path:
        self.cleanup.callback(subprocess.run, ["fusermount3", "-uzq", name])
        return Path(name).absolute()

    def reserve_address(self) -> str:
        """A loopback address that a server can listen on, and that no other program is given."""
        reserved = self.cleanup.enter_context(socket.socket())
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{reserved.getsockname()[1]}"

    def record_metrics(self, source: str, page: str) -> None:
        for name in re.findall(r"^# TYPE (.*)", page, re.MULTILINE):
            self.lines.add(f"metric\t{source}\t{name}")
        for name, labels in re.findall(r"^(\w+)(\{.*\})? ", page, re.MULTILINE):
            keys = ["", *re.findall(r'(\w+=)"', labels)]
            self.lines.update(f"metric\t{source}\t{name} {key}".strip() for key in keys)


def config_keys(recorder: Recorder) -> None:
    for setting in CONFIG_KEYS.split():
        # The server names the first key that it refuses, so it never starts.
        Path("probe.toml").write_text(f"{setting}\nzz_unknown=1\n")
        if "`zz_unknown`" in recorder.run("server --config probe.toml").stderr:
            recorder.lines.add(f"config\t{setting}")


def start_node(recorder: Recorder, name: str, setting: str) -> str:
    common = f'data="{Path.cwd()}/{name}"\nlisten="127.0.0.1:0"\nreplicas=1\n'
    labels = f'[labels]\nzone="z"\nrack="r"\nnode="{name}"\n'
    Path(f"{name}.toml").write_text(f"{common}{setting}\n{labels}")
    return str(recorder.serve(f"server --config {name}.toml")["address"])


def mount_options(recorder: Recorder, address: str, lists: str) -> None:
    point, listener = recorder.mount_point("fstab"), recorder.reserve_address()
    for options in (f"{line},log=mount.log" for line in lists.split()):
        done = recorder.run(f"{address} {point} -o {options.replace('ADDRESS', listener)}")
        if done.returncode != 0:
            recorder.failures[options] = done.stderr
            continue
        recorder.lines.update(f"option\t{option}" for option in options.split(","))
        recorder.run(f"umount {point} --json").check_returncode()


def tree_verbs(recorder: Recorder) -> None:
    Path("mnt/p/runs").mkdir(parents=True)
    for name in ("kept", "renamed", "deleted"):
        Path("mnt/p", name).write_bytes(bytes(100_000))
    recorder.verbs("snapshot create mnt/p one\ntrash keep mnt/p 1d")
    wait_for(lambda: len(os.listdir("mnt/p/.snap")) > 1)
    Path("mnt/p/renamed").rename("mnt/p/new")
    Path("mnt/p/deleted").unlink()
    recorder.verbs("""snapshot list mnt/p
        snapshot show mnt/p one
        snapshot diff mnt/p one
        trash list mnt/p
        trash restore mnt/p/deleted
        trash empty mnt/p
        trash end mnt/p
        snapshot restore mnt/p one --to mnt/restored
        snapshot restore mnt/p one
        clone mnt/p mnt/clone
        snapshot create mnt/clone one
        snapshot delete mnt/clone one
        snapshot schedule mnt/clone --every 1d --keep 2
        snapshot schedule mnt/clone
        snapshot delete mnt/clone --all --end-schedules
        checkpoint begin mnt/p/runs/a
        checkpoint done mnt/p/runs/a
        checkpoint begin mnt/p/runs/b
        checkpoint done mnt/p/runs/b
        checkpoint begin mnt/p/runs/c
        checkpoint list mnt/p/runs
        checkpoint verify mnt/p/runs/a
        checkpoint discard mnt/p/runs --dry-run
        checkpoint discard mnt/p/runs
        checkpoint prune mnt/p/runs --keep 1 --dry-run
        checkpoint prune mnt/p/runs --keep 1
        warm mnt/p
        flush mnt/p
        top mnt""")


def attributes(recorder: Recorder) -> None:
    for name in ATTRIBUTES.split():
        with contextlib.suppress(OSError):
            path = "mnt/p/.snap/one" if name == "pando.created" else "mnt/p/kept"
            value = os.getxattr(path, name).decode()
            if name.endswith("metrics"):
                recorder.record_metrics("attribute", value)
                value = ""
            form = re.sub(r"\b[0-9a-f]+\b", "N", value.replace(str(Path.cwd()), "DIR"))
            recorder.lines.add(f"attribute\t{name} {form}".strip())


def cluster_verbs(recorder: Recorder, address: str) -> None:
    def wait_for_status(text: str) -> None:
        wait_for(lambda: text in recorder.run(f"status {address} --json").stdout)

    start_node(recorder, "second", f'join=["{address}"]\ntoken_file="{Path.cwd()}/first/TOKEN"')
    recorder.verb("node token --data first")
    for words in ("status", "fsck", "gc", "node list", "node add"):
        recorder.verb(f"{words} {address}")
    if not recorder.verb(f"shard move 0 1 2 {address}"):
        # On a busy machine the cluster has had the time to move the shard by itself.
        wait_for_status('"ok"')
        recorder.verb(f"shard move 0 2 1 {address}")
    for words in ("shard split 0", "shard list", "shard fragment /p", "node drain 2"):
        wait_for_status('"ok"')
        recorder.verb(f"{words} {address}")
    recorder.verbs(f"node undrain 2 {address}\nnode drain 2 {address}")
    wait_for_status("node 2 is drained")
    recorder.verbs(f"node remove 2 {address}\nshard transfer 1 1 {address}")
    recorder.verb(f"cluster upgrade {address}")


def move_store(recorder: Recorder, address: str) -> None:
    """A store moves only while no mount uses it."""
    recorder.run("umount mnt").check_returncode()
    wait_for(lambda: not json.loads(recorder.run(f"status {address} --json").stdout)["sessions"])
    shutil.copytree("objects", "moved")
    recorder.verb(f"cluster move-store file://{Path.cwd()}/moved {address}")


def single_machine(recorder: Recorder) -> None:
    """Covers certificates, `pando up` and its metrics over HTTP."""
    recorder.verbs("cert ca ca\ncert node ca node\ncert admin ca admin\ncert client ca client")
    recorder.verb("cert show node")
    listener = recorder.env["PANDO_HTTP"] = recorder.reserve_address()
    point = recorder.mount_point("up")
    address = recorder.serve(f"up {point} --data data --tls node --local-cache c")["address"]
    del recorder.env["PANDO_HTTP"]
    (point / "file").write_bytes(bytes(100_000))
    connection = http.client.HTTPConnection(listener, timeout=TIMEOUT_SECONDS)
    with contextlib.suppress(ConnectionRefusedError), contextlib.closing(connection):
        connection.request("GET", "/metrics")
        recorder.record_metrics("http", connection.getresponse().read().decode())
    recorder.verb(f"status {address} --tls admin")
    mount_options(recorder, address, "tls=client")


def record(recorder: Recorder) -> None:
    config_keys(recorder)
    Path("objects").mkdir()
    address = start_node(recorder, "first", f'object_store="file://{Path.cwd()}/objects"')
    recorder.serve(f"mount {address} {recorder.mount_point('mnt')} --staging {Path.cwd()}/staging")
    tree_verbs(recorder)
    attributes(recorder)
    mount_options(recorder, address, MOUNT_OPTIONS)
    cluster_verbs(recorder, address)
    move_store(recorder, address)
    single_machine(recorder)


def main() -> int:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    released = {line for file in sys.argv[2:] for line in Path(file).read_text().splitlines()}
    with contextlib.ExitStack() as cleanup:
        pando = Path(sys.argv[1]).absolute()
        folder = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="pando-compat."))
        cleanup.enter_context(contextlib.chdir(folder))
        recorder = Recorder(pando, cleanup)
        try:
            record(recorder)
        finally:
            for step, errors in recorder.failures.items():
                print(f"{step}: {errors.strip()}", file=sys.stderr)
    if not released:
        print(*sorted(recorder.lines), sep="\n")
        return 0
    # A JSON null is recorded without a type, and any type may replace it.
    untyped = {line.rpartition(" ")[0] for line in recorder.lines if line.startswith("json")}
    lost = released - recorder.lines - untyped
    print(f"{len(released)} items, {len(lost)} are gone", *sorted(lost), sep="\n")
    return int(bool(lost or recorder.failures))


if __name__ == "__main__":
    sys.exit(main())
