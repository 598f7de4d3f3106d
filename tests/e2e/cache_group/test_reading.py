"""What a group saves the store, and that its members' faults do not reach a reader."""

import os
import subprocess
import sys
import zlib
from concurrent.futures import ThreadPoolExecutor

import harness
import pytest
from harness.s3_emulator import Distance
from integrations.gateway.serving import boto, new_key, start_gateway
from integrations.virtio.device import device
from integrations.virtio.driver import Driver

from .rig import (
    GROUP,
    MIB,
    damage,
    memory_limit,
    metric,
    pages_reclaimed_early,
    read,
    wait_for_members,
)


def test_eight_mounts_fetch_a_model_once_from_a_slow_store(rig):
    files = rig.fill(1, 48 * MIB)
    mounts = rig.members(8)
    rig.store.reset(Distance(get_seconds=0.2, tail_seconds=0))
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(read, (m.point / "file-0" for m in mounts))) == {files["file-0"]}
    assert sum(metric(mount, "fetched_bytes_total") for mount in mounts) <= 1.05 * 48 * MIB
    assert sum(metric(mount, "cache_group_peer_bytes_total") for mount in mounts) > 5 * 48 * MIB


@pytest.mark.parametrize(("count", "size_bytes"), [(48, MIB), (120, 100_000)])
def test_restarts_and_a_new_member_cost_no_fetch(rig, count, size_bytes):
    files = rig.fill(count, size_bytes)
    mounts = rig.members(3, cache_mib=48)
    assert rig.epoch(mounts[0], files) >= count * size_bytes // MIB
    mounts[1].crash()
    mounts[2].stop()
    rig.servers[1].stop()
    rig.servers[1].start()
    mounts[2].start()
    mounts.append(rig.member("new", cache_mib=48))
    wait_for_members(mounts)
    assert rig.epoch(mounts[3], files) == 0


@pytest.mark.parametrize("fault", ["kill", "pause", "damage"])
def test_fault_of_a_member_costs_only_its_pieces(rig, fault):
    files = rig.fill(48, MIB)
    first, second, victim = rig.members(3, cache_mib=64)
    rig.epoch(first, files)
    held_mib = metric(victim, "cache_group_held_bytes") // MIB
    if fault == "damage":
        damage(rig.folder / "m2.cache")
    else:
        getattr(victim, fault)()
    assert 0 < rig.epoch(second, files) <= held_mib + 4
    if fault == "pause":
        victim.resume()
        wait_for_members([first, second, victim])
        harness.wait_until("a probe", lambda: not metric(second, "cache_group_failed_members"))


def test_copies_of_files_and_pieces_share_the_size_and_a_plain_mount_frees_the_pieces(rig):
    files = rig.fill(6, 2 * MIB)
    (mount,) = rig.members(1, "--no-cache", cache_mib=16)
    cache = rig.folder / "m0.cache"
    rig.epoch(mount, files)
    assert not list(cache.glob("*/*.crc"))
    assert rig.epoch(mount, files) == rig.epoch(mount, files) == 0
    assert list(cache.glob("*/*.crc"))
    mount.stop()
    assert sum(path.stat().st_size for path in cache.rglob("*") if path.is_file()) <= 16 * MIB
    with rig.mounted("--local-cache", cache):
        harness.wait_until("the end of the pieces", lambda: not list(cache.glob("*/pieces")))


def test_warm_fills_and_pins_without_a_byte_for_the_caller(rig):
    files = rig.fill(3, 8 * MIB)
    holder = rig.member("holder", cache_mib=20)
    caller = rig.member("caller", "--cache-take-only")
    for name in ("file-0", "file-1"):
        assert harness.ask("warm", "--group", "--pin", caller.point / name)["bytes"] == 8 * MIB
    assert (rig.fetched_mib(), metric(holder, "cache_group_sent_bytes_total")) == (16, 0)
    holder.crash()
    assert metric(holder, "cache_group_pinned_bytes") // MIB == 16
    full = harness.attempt("warm", "--group", holder.point / "file-2")
    assert full.returncode == 1 and "has no space" in full.stderr
    harness.run("warm", "--group", "--unpin", holder.point)
    harness.run("warm", "--group", holder.point / "file-2")
    assert rig.fetched_mib() == 8
    assert rig.epoch(caller, {"file-2": files["file-2"]}) == 0


def test_verify_reads_the_store_and_a_hit_is_free_of_the_read_limit(rig):
    with rig.mounted() as root:
        (root / "set").mkdir()
        (root / "set/file").write_bytes(bytes(range(256)) * 4096 * 16)
    first, second = rig.members(2)
    files = {"set/file": read(first.point / "set/file")}
    rig.fetched_mib()
    copy = ["dd", f"if={second.point}/set/file", "bs=1M"]
    assert zlib.crc32(subprocess.check_output([*copy, "iflag=direct"])) == files["set/file"]
    assert rig.fetched_mib() == 0
    # The second is how `verify` of 0.3.0 opens a file.
    for flags in ("iflag=direct,sync", "iflag=direct,nonblock"):
        assert zlib.crc32(subprocess.check_output([*copy, flags])) == files["set/file"]
        assert rig.fetched_mib() >= 16
    with rig.mounted() as root:
        draft = harness.run("checkpoint", "begin", root / "step").strip()
        (root / draft / "file").write_bytes(bytes(range(256)) * 4096 * 4)
        harness.run("checkpoint", "done", root / "step")
    read(first.point / "step/file")
    rig.fetched_mib()
    harness.run("checkpoint", "verify", second.point / "step")
    assert rig.fetched_mib() >= 4
    harness.run("qos", "set", first.point / "set", "--read", "1M")
    waits = []
    assert read(rig.member("limited").point / "set/file", waits) == files["set/file"]
    assert sum(waits) < 10


def second_epoch(rig, reader, files):
    """Returns the MiB fetched. Measures again only if the kernel has reclaimed pages early."""
    for _ in range(40):
        reclaimed = pages_reclaimed_early()
        rig.epoch(reader, files)
        fetched_mib = rig.epoch(reader, files)
        if fetched_mib == 0 or pages_reclaimed_early() <= reclaimed:
            break
    return fetched_mib


def test_job_takes_the_memory_back_and_reads_go_on(rig):
    files = rig.fill(1, 256 * MIB)
    with memory_limit(448 * MIB) as limited:
        if not limited:
            pytest.skip("needs a memory controller")
        command = rig.program.command("cache", rig.address, *GROUP, "--json")
        with harness.Process([*limited, *command], rig.folder / "cache.log") as member:
            member.start()
            reader = rig.member("reader", "--cache-take-only", "--memory-max", "64M")
            assert second_epoch(rig, reader, files) == 0
            subprocess.run([*limited, sys.executable, "-c", f"b'x' * {352 * MIB}"], check=True)
            assert rig.epoch(reader, files) > 128
            member.check_alive()


def test_member_claims_no_more_memory_than_its_machine_has(rig):
    (mount,) = rig.members(1, "--cache-memory", "900T")
    machine_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    assert 0 < metric(mount, "cache_group_capacity_bytes") <= machine_bytes
    assert "--cache-memory is cut" in mount.output()


def test_slow_read_and_failed_warm_name_the_group(rig):
    files = rig.fill(1, MIB // 2)
    holder = rig.member("holder")
    reader = rig.member("reader", "--cache-take-only", "--slow-operation", "200ms")
    rig.store.reset(Distance(get_seconds=0.6, tail_seconds=0))
    rig.epoch(reader, files)
    harness.wait_until("the line", lambda: "ms: cache group" in reader.output())
    holder.kill()
    assert "no member answers" in harness.attempt("warm", "--group", reader.point).stderr


def test_gateway_and_guest_read_from_the_group(rig):
    files = rig.fill(1, MIB)
    (mount,) = rig.members(1)
    rig.epoch(mount, files)
    (mount.point / "bucket").mkdir()
    os.link(mount.point / "file-0", mount.point / "bucket/key")
    with start_gateway(rig, *GROUP) as gateway:
        s3 = boto(new_key(rig.address, gateway.ready["endpoint"]))
        data = s3.get_object(Bucket="bucket", Key="key")["Body"].read()
    assert zlib.crc32(data) == files["file-0"]
    sent = metric(mount, "cache_group_sent_bytes_total")
    with device(rig, "", *GROUP) as (socket, _), Driver(socket) as guest:
        assert guest.read(guest.open(guest.lookup("file-0"))) == data[:4096]
    assert metric(mount, "cache_group_sent_bytes_total") > sent >= MIB
    assert rig.fetched_mib() == 0
