"""Real faults make each alert fire in a real Prometheus, and their repair ends it."""

import itertools
import json
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import harness
import pytest
from harness.sandbox import tool
from harness.waiting import expect, retry

from integrations.gateway.serving import boto
from integrations.gateway.signing import Signer

from . import prometheus
from .prometheus import FILES, Prometheus

MIB = 1 << 20
SERVERS = {node: f"127.0.0.1:748{node}" for node in (1, 2, 3, 4)}
MOUNT = "127.0.0.1:7491"
GATEWAY = "127.0.0.1:7492"
WAIT_SECONDS = 90


@dataclass
class Watched:
    """Four servers with TLS, of which the last has a small disk, a mount and a gateway."""

    pando: harness.Cluster
    mount: harness.Mount
    s3: object
    prometheus: Prometheus

    def run(self, *words):
        return self.pando.program.run(*words)

    def expect_firing(self, *names, meanwhile=lambda: None):
        def attempt():
            meanwhile()
            fired.update(self.prometheus.firing())
            expect(fired >= set(names), fired)

        fired = set()
        retry(f"{names}", attempt, WAIT_SECONDS)

    def expect_quiet(self):
        def attempt():
            expect(self.prometheus.query("pando_cluster_available == 1"), "no report")
            # A counter can only be seen to grow after its first scrape.
            scraped = self.prometheus.query("up == 1")
            expect(len(scraped) == len([*SERVERS, MOUNT, GATEWAY]), scraped)
            firing = self.prometheus.firing()
            expect(not firing, firing)

        retry("the end of all alerts", attempt, WAIT_SECONDS)

    @contextmanager
    def store_away(self):
        away = self.pando.objects.with_name("away")
        self.pando.objects.rename(away)
        try:
            yield
        finally:
            away.rename(self.pando.objects)


def start_cluster(folder, stack):
    harness.run("cert", "ca", folder / "ca")
    for role in ("node", "admin", "client"):
        harness.run("cert", role, folder / "ca", folder / role)
    variables = {"PANDO_TLS": str(folder / "admin"), "PANDO_TIME_SCALE": "4"}
    variables["PANDO_OUTAGE_TIMEOUT"] = "7s"
    pando = harness.Cluster(folder, harness.under_test(variables))
    # On the host's disk, an alert would depend on its free space.
    for node in SERVERS:
        disk = folder / f"node-{node}"
        disk.mkdir()
        size = "256M" if node == 4 else "8G"
        tool("mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "disk", disk)
        stack.callback(tool, "umount", "--lazy", disk)
    stack.callback(pando.kill)
    for node, address in SERVERS.items():
        pando.add_node("--tls", folder / "node", "--http", address)
        if node == 3:
            pando.wait_healthy()
    return pando


@pytest.fixture(scope="module")
def running():
    with ExitStack() as stack:
        folder = stack.enter_context(harness.folder())
        pando = start_cluster(folder, stack)
        with pando.mounted() as root:
            for name in ("staged", "bucket", "limited"):
                (root / name).mkdir()
        flags = ("--tls", folder / "client", "--http", MOUNT, "--cache-group", "job")
        flags += ("--staging", folder / "staging", "--staged", "/staged")
        mount = pando.mount_service(*flags, "--local-cache", folder / "cache")
        serving = ("s3", pando.address, "--listen", "127.0.0.1:0", "--http", GATEWAY)
        gateway = stack.enter_context(pando.service(*serving))
        key = pando.program.ask("s3", "key", "create", pando.address)
        s3 = boto(Signer(gateway.ready["endpoint"], key["access_key"], key["secret_key"]))
        jobs = {"servers": list(SERVERS.values()), "mounts": [MOUNT], "gateways": [GATEWAY]}
        yield Watched(pando, mount, s3, stack.enter_context(prometheus.started(folder, jobs)))


@pytest.fixture
def watched(running):
    running.expect_quiet()
    yield running
    running.expect_quiet()


def test_dead_nodes(watched):
    def codes():
        return json.loads(watched.pando.program.attempt("status", address, "--json").stdout)

    address = watched.pando.address
    (shard,) = watched.pando.shards()
    followers = [node for node in shard.members if node != shard.leader]
    first, second, last = (watched.pando.servers[node] for node in (shard.leader, *followers))
    first.kill()
    watched.expect_firing("PandoProblem:node-down", "PandoProblem:replicas-down")
    status = codes()
    by_code = dict(zip(status["problem_codes"], status["problems"], strict=True))
    assert "does not answer" in by_code["node-down"]
    assert f"! {by_code['node-down']} [node-down]\n" in watched.run("status", address)
    second.kill()
    watched.expect_firing("PandoUnavailable")
    assert codes()["problem_codes"][0] == "no-majority"
    assert not watched.prometheus.query("pando_cluster_bytes")
    last.kill()
    watched.expect_firing("PandoNoReport")
    for server in (first, second, last):
        server.launch()
    watched.pando.wait_ready()


def test_server_that_is_cut_off_does_not_speak_for_the_cluster(watched):
    (shard,) = watched.pando.shards()
    node = next(node for node in shard.members if node != shard.leader)
    server = watched.pando.servers[node]
    # Its group tells its packets from those of the others on loopback.
    server.kill()
    server.command = ["setpriv", "--regid=4242", "--clear-groups", *server.command]
    server.start()
    rule = f"meta skgid 4242 tcp sport != {SERVERS[node].split(':')[1]} drop"
    chain = f"chain out {{ type filter hook output priority 0; {rule}; }}"
    tool("nft", "-f", "-", stdin=f"table inet cut {{\n{chain}\n}}\n")
    try:
        watched.expect_firing("PandoServerCutOff")
        assert watched.prometheus.query('pando_problems{kind="no-majority"} > 0')
        panels = json.loads((FILES / "cluster.json").read_text())["panels"]
        (panel,) = (panel for panel in panels if panel["title"] == "Problems by code")
        shown = watched.prometheus.query(panel["targets"][0]["expr"].replace("$job", "servers"))
        codes = {row["metric"]["kind"] for row in shown}
        assert "node-down" in codes and "no-majority" not in codes
    finally:
        tool("nft", "delete", "table", "inet", "cut")


def test_missing_store(watched):
    def write():
        with (watched.mount.point / "direct").open("wb", buffering=0) as file:
            file.write(os.urandom(2 * MIB))
            os.fsync(file.fileno())

    def put():
        watched.s3.put_object(Bucket="bucket", Key="key", Body=os.urandom(2 * MIB))

    with ThreadPoolExecutor() as pool, watched.store_away():
        (watched.mount.point / "staged/waiting").write_bytes(os.urandom(2 * MIB))
        calls = [pool.submit(write), pool.submit(put)]
        watched.expect_firing(
            "PandoSeriousProblem:store-unusable",
            "PandoUploadsStall",
            "PandoStoreErrors",
            "PandoMountErrors",
            "PandoGatewayErrors",
        )
    assert all(call.exception() for call in calls)


def test_crash_that_loses_staged_bytes(watched):
    with watched.store_away():
        (watched.mount.point / "staged/lost").write_bytes(os.urandom(2 * MIB))
        watched.mount.pause()
        for segment in watched.pando.folder.glob("staging/*/??/*"):
            segment.unlink()
    watched.mount.crash()
    watched.expect_firing("PandoMountCrashed", "PandoStagedBytesLost")
    watched.pando.program.refusal("are missing", "flush", "--this-mount", watched.mount.point)
    (watched.mount.point / "staged/lost").unlink()
    harness.wait_until("the report", lambda: not watched.pando.ask("status")["staged"])
    watched.mount.stop()
    watched.mount.start()


def test_full_quota_full_disk_and_ending_certificate(watched):
    def renew(lifetime):
        shutil.rmtree(folder / "new", ignore_errors=True)
        harness.run("cert", "client", folder / "ca", folder / "new", "--valid", lifetime)
        shutil.copytree(folder / "new", folder / "client", dirs_exist_ok=True)

    def fill_disk():
        with filler.open("ab") as file:
            file.write(bytes(max(0, shutil.disk_usage(filler.parent).free - 20 * MIB)))

    folder = watched.pando.folder
    filler = folder / "node-4/filler"
    data = watched.mount.point / "limited/file"
    watched.run("quota", "set", data.parent, "--bytes", "10M")
    data.write_bytes(bytes(19 * MIB // 2))
    renew("10d")
    alerts = ("PandoQuotaNearlyFull", "PandoDiskFillsUp", "PandoCertificateEnds")
    watched.expect_firing(*alerts, meanwhile=fill_disk)
    (limit,) = watched.prometheus.query("pando_quota_limit_bytes")
    assert limit["value"][1] == str(10 * MIB)
    assert limit["metric"]["directory"] == str(data.parent.stat().st_ino)
    data.unlink()
    filler.unlink()
    renew("100d")


def test_elections_and_a_drain(watched):
    def elect():
        watched.pando.program.attempt("shard", "transfer", 0, next(leaders), watched.pando.address)
        time.sleep(0.2)

    leaders = itertools.cycle(watched.pando.shards()[0].members)
    watched.expect_firing("PandoFrequentElections", meanwhile=elect)
    watched.run("node", "drain", 4, watched.pando.address)
    watched.expect_firing("PandoChangeUnfinished:node-draining")
    watched.run("node", "undrain", 4, watched.pando.address)


@pytest.mark.parametrize(("name", "job"), [("cluster", "servers"), ("mounts", "mounts")])
def test_each_query_of_a_dashboard_has_data(watched, name, job):
    def attempt():
        path = limited / "work"
        path.write_bytes(os.urandom(2 * MIB))
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            file.read()
        empty[:] = [query for query in empty if not has_data(query)]
        expect(not empty, empty)

    def has_data(query):
        return any(row["value"][1] != "NaN" for row in watched.prometheus.query(query))

    limited = watched.mount.point / "limited"
    watched.run("quota", "set", limited, "--bytes", "100M", "--inodes", "1000")
    watched.run("qos", "set", limited, "--ops", "10000")
    text = (FILES / f"{name}.json").read_text()
    values = {"$job": job, "$instance": ".+", "$__rate_interval": "10s", "$__range": "1m"}
    for variable, value in values.items():
        text = text.replace(variable, value)
    panels = json.loads(text)["panels"]
    empty = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    assert len(empty) > 20
    # One panel shows only the problems that there are.
    watched.run("node", "drain", 4, watched.pando.address)
    retry("data for each query", attempt, WAIT_SECONDS)
    watched.run("node", "undrain", 4, watched.pando.address)
