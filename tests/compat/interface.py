"""Records or checks JSON keys, configuration keys, mount options, attributes and metrics.

interface.py PANDO            prints those of the program PANDO, one a line
interface.py PANDO FILE...    names the lines of the files that PANDO has lost

It runs every verb on a cluster of its own, on the loopback interface of a job's sandbox.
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

from e2e.recovery.disaster import skip_watch
from integrations.imports import mock
from integrations.insight import samples

from .records import imported

TIMEOUT_SECONDS = 60
# The words of a command line that name its command.
COMMAND = re.compile(
    r"(backup|cert|checkpoint|cluster|csi|insight|node|qos|quota|s3 key|session|shard|snapshot"
    r"|tenant|trash) \S+|import (status|copy)|\S+"
)
ATTRIBUTES = """pando.staged pando.staging pando.metrics pando.created pando.origin pando.root_uid
    system.pando.metrics system.pando.origin pando.lost pando.synced pando.time pando.uploading"""
CONFIG_KEYS = """advertise="127.0.0.1:1" allow_remote=true cache_bytes=268435456 cache_memory="256M"
    confirm_reads=true data="d" http="127.0.0.1:1" http_allow_remote=true join=["127.0.0.1:1"]
    labels.machine="m" labels.node="n" labels.rack="r" labels.zone="z" listen="127.0.0.1:1" log="l"
    machine="m" object_store="file:///o" rack="r" replicas=3 s3_endpoint="http://127.0.0.1:1"
    slow_operation="1s" tls="t" tls={ca="a",cert="c",key="k"} token_file="t" trim_rate=100
    zone="z" backup_keep="off" backup_s3_endpoint="http://127.0.0.1:1" backup_store="file:///b"
    founder="127.0.0.1:1" mounts_max=100 pool="p" scrub_rate="off" """
# These values are null until the servers have measured a shard, or have made a restore point.
NULL_AT_FIRST = (
    ".ops_per_second",
    ".state_bytes",
    ".backup.age_seconds",
    ".backup.newest",
    ".backup.oldest",
    ".backup.points",
)
# Each line is the option list of one mount.
MOUNT_OPTIONS = """defaults,rw,auto,noauto,nofail,_netdev,dev,suid,exec,allow_other,x-a
    user,nouser,users,owner,group
    nousers,noowner,nogroup,comment=a,async,diratime,nodiratime,norelatime
    atime,noatime,relatime,strictatime,lazytime
    ro,memory_max=256M,memory_log=memory,local_cache=cache,local_cache_size=1G,no_passthrough
    staging=staging2,staging_size=1G,staged=p,async_close,root_squash
    nosuid,nodev,noexec,sync_names,no_cache,all_squash=1:1
    retry=1,bg,fg,http=ADDRESS,http_allow_remote,slow_operation=2s
    async_names,no_socket,no_lineage,cache_group=g,cache_take_only,rack=r
    cache_group=g,cache_memory=64M,cache_listen=ADDRESS,cache_allow_remote,machine=m
    cache_group=g,staging=staging2,staged=p,staged_copies=2,staged_copy_rate=1G"""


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
        case _ if path.endswith(NULL_AT_FIRST):
            yield path
        case bool():
            yield f"{path} boolean"
        case int() | float():
            yield f"{path} number"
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


def fetch(listener: str, path: str) -> str:
    connection = http.client.HTTPConnection(listener, timeout=TIMEOUT_SECONDS)
    with contextlib.closing(connection):
        connection.request("GET", path)
        return connection.getresponse().read().decode()


class Recorder:
    """Runs the program in the current folder and collects the lines of its interface."""

    def __init__(self, pando: Path, cleanup: contextlib.ExitStack) -> None:
        self.pando, self.cleanup = pando, cleanup
        self.lines: set[str] = set()
        self.failures: dict[str, str] = {}
        self.services: list[subprocess.Popen[bytes]] = []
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
        answer = json.loads(output)
        verb = next(COMMAND.finditer(words))[0]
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
            self.services.append(child)
            output = Path(out.name)
            wait_for(lambda: output.read_text().endswith("}\n") or child.poll() is not None)
            return self.record_json(words, output.read_text(), Path(err.name).read_text())

    def kill_services(self) -> None:
        for child in self.services:
            child.kill()
            child.wait()

    def mount_point(self, name: str) -> Path:
        self.cleanup.callback(subprocess.run, ["fusermount3", "-uzq", name])
        return Path(name).absolute()

    def reserve_address(self) -> str:
        """A loopback address that a server can listen on, and that no other program is given."""
        reserved = self.cleanup.enter_context(socket.socket())
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{reserved.getsockname()[1]}"

    def scrape(self, source: str, listener: str) -> None:
        with contextlib.suppress(ConnectionRefusedError):
            self.record_metrics(source, fetch(listener, "/metrics"))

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


def attributes(recorder: Recorder, names: str = ATTRIBUTES, file: str = "mnt/p/kept") -> None:
    for name in names.split():
        with contextlib.suppress(OSError):
            path = "mnt/p/.snap/one" if name == "pando.created" else file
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
        del recorder.failures[f"shard move 0 1 2 {address}"]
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
    recorder.verbs("cert gateway ca gateway --hosts localhost")
    recorder.scrape("http", listener)
    recorder.verb(f"status {address} --tls admin")
    mount_options(recorder, address, "tls=client")


def tenant_verbs(recorder: Recorder, address: str) -> None:
    """`listings.py` has the commands that only list."""
    recorder.verbs(f"""tenant create team --bytes 1G --inodes 1000 --ops 5000 {address}
        tenant set team --read 1G {address}
        tenant create gone {address}
        tenant delete gone {address}
        cert revoke client {address}""")
    mount_options(recorder, address, "tenant=team")
    Path("member/limited").mkdir()
    recorder.verbs("quota set member/limited --bytes 1G\nqos set member/limited --ops 100")
    attributes(recorder, "pando.usage", "member/limited")
    recorder.verbs("qos clear member/limited\nquota clear member/limited\nrm -r member/limited")
    key = recorder.verb(f"s3 key create {address}")
    recorder.verb(f"s3 key revoke {key['access_key']} {address}")


def data_verbs(recorder: Recorder) -> None:
    weights = samples.safetensors([[100, 100]])
    for step in (1, 2):
        Path(f"member/team/step_{step}").mkdir()
        Path(f"member/team/step_{step}/model.safetensors").write_bytes(weights)
    # A plan counts the age of a checkpoint in whole seconds.
    time.sleep(1)
    recorder.verbs(f"""import s3://data/set member/imported --s3-endpoint {imported.ENDPOINT}
        import status member/imported --files
        import copy member/imported
        insight read member/team
        warm --group --pin member/imported
        flush --this-mount member
        cleanup member/team --keep 1 --days 0 --ignore-unknown-readers --save plan.jsonl
        cleanup member/team --apply plan.jsonl""")
    attributes(recorder, "pando.metrics pando.cache_group pando.warm", "member/imported/small")


def services(recorder: Recorder, address: str) -> None:
    listener = recorder.reserve_address()
    gateway = recorder.reserve_address()
    recorder.serve(f"s3 {address} --listen {gateway} --http {listener}")
    fetch(gateway, "/")
    recorder.scrape("s3", listener)
    listener = recorder.reserve_address()
    recorder.serve(f"cache {address} --cache-group g --cache-memory 64M --http {listener}")
    recorder.scrape("cache", listener)
    recorder.serve(f"dashboard {address} --listen {recorder.reserve_address()}")
    recorder.serve(f"virtio {address} --socket virtio.sock")
    kubelet = Path("kubelet").absolute()
    (kubelet / "plugins_registry").mkdir(parents=True)
    recorder.serve(f"csi controller {address} --socket {kubelet}/controller.sock")
    recorder.serve(f"csi node --node-name n --kubelet-dir {kubelet}")
    recorder.serve(f"csi mounts {address} --kubelet-dir {kubelet}")


def backup_verbs(recorder: Recorder, address: str, store: str) -> None:
    Path("member/plain").write_bytes(bytes(100_000))
    source = f"{store} --token-file third/TOKEN"
    recorder.verbs(f"""backup create {address}
        backup list {source}
        backup verify {source}
        backup extract /plain member/extracted {source}
        fsck --store {address}""")


def restore_verbs(recorder: Recorder, address: str, store: str) -> None:
    # A cluster of one node has nothing to recover.
    start_node(recorder, "fourth", f'join=["{address}"]\ntoken_file="{Path.cwd()}/third/TOKEN"')
    recorder.kill_services()
    skip_watch(Path(store.removeprefix("file://")))
    recorder.verb("cluster recover --data third --from fourth --dry-run")
    recorder.verb(f"backup restore {store} --token-file third/TOKEN --data restored")
    restored = start_node(recorder, "restored", f'object_store="{store}"')
    recorder.verb(f"backup accept {restored}")


def placement_verbs(recorder: Recorder, address: str) -> None:
    for words in ("shard split 0", "shard split 0", "shard merge 1 2"):
        wait_for(lambda: '"ok"' in recorder.run(f"status {address} --json").stdout)
        recorder.verb(f"{words} {address}")
    for words in ("cluster advise", "cluster set --shards-min 2", "cluster maintenance 1m"):
        recorder.verb(f"{words} {address}")


def shared_cluster(recorder: Recorder) -> None:
    """Covers tenants, imports, cache groups, the other front ends, backups and placement."""
    imported.serve_bucket()
    recorder.env |= mock.CREDENTIALS
    Path("shared").mkdir()
    store = f"file://{Path.cwd()}/shared"
    listener = recorder.reserve_address()
    address = start_node(recorder, "third", f'object_store="{store}"\nhttp="{listener}"')
    point = recorder.mount_point("member")
    recorder.serve(f"mount {address} {point} --cache-group g --local-cache pieces")
    recorder.verb(f"mount --replace {point}")
    tenant_verbs(recorder, address)
    data_verbs(recorder)
    recorder.scrape("server", listener)
    services(recorder, address)
    backup_verbs(recorder, address, store)
    placement_verbs(recorder, address)
    session = json.loads(recorder.run(f"session list {address} --json").stdout)[0]
    recorder.verb(f"session evict {session['session']} {address}")
    restore_verbs(recorder, address, store)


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
    shared_cluster(recorder)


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
        return int(bool(recorder.failures))
    # A JSON null is recorded without a type, and any type may replace it.
    untyped = {line.rpartition(" ")[0] for line in recorder.lines if line.startswith("json")}
    lost = released - recorder.lines - untyped
    print(f"{len(released)} items, {len(lost)} are gone", *sorted(lost), sep="\n")
    return int(bool(lost or recorder.failures))


if __name__ == "__main__":
    sys.exit(main())
