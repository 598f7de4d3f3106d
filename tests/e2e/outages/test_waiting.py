"""Calls wait for the servers and the store, say so, and end for a signal or a forced unmount."""

import os
import random
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
import pytest
from harness.s3_emulator import NEAR, S3_VARIABLES, Distance

from e2e.cache_group import rig
from e2e.recovery import disaster

DATA = random.Random(1).randbytes(9 << 20)
# Without a mount's policy, a call would fail after 6 s.
FAST = {"PANDO_TIME_SCALE": "5"}


@pytest.fixture
def cluster():
    with rig.started() as started:
        yield started


def run(mount, code):
    """A program with `DATA`, in the mount. It continues after each `input()` when it is resumed."""
    prelude = f"import mmap, os, random; DATA = random.Random(1).randbytes({len(DATA)})\n"
    command = [sys.executable, "-uc", prelude + code]
    return subprocess.Popen(command, cwd=mount.point, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


def paused(mount, before, after):
    program = run(mount, f"{before}; input('ready\\n'); {after}")
    assert program.stdout.readline() == b"ready\n"
    return program


def resume(program):
    program.stdin.write(b"\n")
    program.stdin.flush()


def end(program):
    program.communicate(timeout=40)
    return program.returncode


def wait_for_outage(mount, dependency, seconds=1):
    name = f"{dependency}_outage_seconds"
    harness.wait_until(name, lambda: rig.metric(mount, name) >= seconds)


def test_read_mapping_and_save_wait_for_the_store_and_other_calls_go_on(cluster):
    mount, other = cluster.mount_service(), cluster.mount_service()
    for name in ("read", "mapped", "model"):
        (other.point / name).write_bytes(DATA[::-1])
    cluster.store.reset(Distance(is_down=True))
    programs = [
        run(mount, "assert open('read', 'rb').read() == DATA[::-1]"),
        run(mount, "f = open('mapped'); mmap.mmap(f.fileno(), 0, prot=mmap.PROT_READ)[-1]"),
        run(mount, "open('model', 'wb').write(DATA)"),
    ]
    wait_for_outage(mount, "store", 12)
    (mount.point / "small").write_text("through the log")
    assert (other.point / "small").read_text() == "through the log"
    assert "the object store, for" in harness.run("top", mount.point)
    assert "calls have waited for the object store" in mount.output()
    harness.wait_until("the problem", lambda: "client-waiting" in str(cluster.ask("status")))
    cluster.store.reset(NEAR)
    assert [end(program) for program in programs] == [0, 0, 0]
    assert (other.point / "model").read_bytes() == DATA


def test_calls_and_a_successor_wait_for_the_servers_but_a_command_does_not(cluster):
    mount, crashing = cluster.mount_service(env=FAST), cluster.mount_service(env=FAST)
    programs = [
        paused(mount, "os.mkdir('run')", "os.mkdir('run/new'); os.rename('run', 'done')"),
        paused(crashing, "f = open('log', 'w', 1); f.write('1\\n')", "f.write('2\\n'); f.close()"),
    ]
    cluster.servers[1].kill()
    os.kill(crashing.serving_pid, signal.SIGKILL)
    for program in programs:
        resume(program)
    wait_for_outage(mount, "metadata", 4)
    command = harness.attempt("du", mount.point / "other", env=FAST)
    assert command.returncode == 1 and "the metadata servers" in command.stderr
    wait_for_outage(mount, "metadata", 12)
    cluster.launch_node(1).wait_ready()
    assert [end(program) for program in programs] == [0, 0]
    assert (crashing.point / "done/new").is_dir()
    assert (mount.point / "log").read_text() == "1\n2\n"


def test_killed_and_failed_programs_end_and_their_data_is_saved_later(cluster):
    mount = cluster.mount_service()
    write = "f = os.open('{}', os.O_WRONLY | os.O_CREAT); os.write(f, DATA)"
    killed = paused(mount, write.format("killed"), "os.fsync(f)")
    failed = paused(mount, write.format("failed"), "os._exit(3)")
    cluster.servers[1].kill()
    resume(killed)
    resume(failed)
    wait_for_outage(mount, "metadata")
    killed.kill()
    assert [end(killed), end(failed)] == [-signal.SIGKILL, 3]
    refused = harness.attempt("umount", mount.point)
    assert refused.returncode == 1 and "unsaved data" in refused.stderr
    cluster.launch_node(1).wait_ready()
    harness.wait_until("the commits", lambda: not rig.metric(mount, "unsaved_changes"))
    with cluster.mounted() as other:
        assert (other / "killed").read_bytes() == (other / "failed").read_bytes() == DATA


@pytest.mark.parametrize("call", ["rename", "link"])
def test_killed_program_publishes_nothing_after_the_outage(cluster, call):
    mount = cluster.mount_service()
    write = "f = os.open('temporary', os.O_WRONLY | os.O_CREAT); os.fsync(f)"
    publish = f"os.write(f, DATA[:2_000_000]); os.{call}('temporary', 'model')"
    program = paused(mount, write, publish)
    cluster.store.reset(Distance(is_down=True))
    resume(program)
    wait_for_outage(mount, "store")
    program.kill()
    assert end(program) == -signal.SIGKILL
    cluster.store.reset(NEAR)
    harness.run("flush", mount.point)
    mount.stop()
    with cluster.mounted() as other:
        assert os.listdir(other) == ["temporary"]


def test_forced_unmount_ends_the_wait_and_reports_the_loss(cluster):
    mount = cluster.mount_service(env=FAST)
    program = paused(mount, "f = open('f', 'wb', 0); f.write(b'x')", "os.fsync(f.fileno())")
    cluster.servers[1].pause()
    resume(program)
    wait_for_outage(mount, "metadata")
    done = harness.attempt("umount", "--force", mount.point)
    assert done.returncode == 1 and "had unsaved data" in done.stderr
    assert end(program) == mount.wait() == 1


@pytest.mark.parametrize("flags", [[], ["--force"]])
def test_unmount_notices_a_store_outage_that_has_just_begun(cluster, flags):
    mount = cluster.mount_service()
    program = paused(mount, "f = open('f', 'wb', 0); f.write(DATA[:2_000_000])", "f.close()")
    cluster.store.reset(Distance(is_down=True))
    program.kill()
    end(program)
    done = harness.attempt("umount", *flags, mount.point)
    assert done.returncode == 1 and "unsaved data" in done.stderr
    assert ("is unmounted" if flags else "stays mounted") in done.stderr
    mount.kill()


def test_replacement_brings_new_credentials_to_a_waiting_save(cluster):
    mount = cluster.mount_service("--memory-max", "64M", env={"AWS_ACCESS_KEY_ID": "old"})
    begin = "log = open('log', 'a', 1); log.write('1\\n'); f = open('model', 'wb'); f.write(DATA)"
    program = paused(mount, begin, "f.write(DATA * 9); f.close(); log.write('2\\n'); log.close()")
    cluster.store.reset(Distance(0, 0, 0, 0, expired_key="old"))
    resume(program)
    wait_for_outage(mount, "store")
    cluster.program.run("mount", "--replace", cluster.address, mount.point)
    assert end(program) == 0
    with cluster.mounted() as other:
        assert (other / "model").read_bytes() == DATA * 10
        assert (other / "log").read_text() == "1\n2\n"


def test_warming_a_group_waits_for_the_store(cluster):
    files = cluster.fill(1, 8 * rig.MIB)
    cluster.member("holder", cache_mib=32)
    caller = cluster.member("caller", "--cache-take-only")
    cluster.store.reset(Distance(is_down=True))
    with ThreadPoolExecutor() as pool:
        warming = pool.submit(harness.ask, "warm", "--group", caller.point / "file-0")
        try:
            wait_for_outage(caller, "store")
        finally:
            cluster.store.reset(NEAR)
        assert warming.result()["bytes"] == 8 * rig.MIB
    cluster.fetched_mib()
    assert cluster.epoch(caller, files) == 0


def test_reader_finds_what_was_warmed_in_place_of_an_owner_without_the_store(cluster):
    files = cluster.fill(16, rig.MIB)
    point = cluster.folder / "cut-off"
    cut_off = cluster.mount_at(point, *rig.GROUP, env={"AWS_ACCESS_KEY_ID": "old"})
    members = [cut_off, cluster.member("holder", cache_mib=64)]
    caller = cluster.member("caller", "--cache-take-only")
    rig.wait_for_members([*members, caller], 2)
    cluster.store.reset(Distance(0, 0, 0, 0, expired_key="old"))
    harness.run("warm", "--group", caller.point)
    cluster.store.reset(Distance(0, 0, 0, 0, expired_key="old"))
    assert {name: rig.read(caller.point / name) for name in files} == files
    assert cluster.store.counters().gets == 0


def test_node_of_several_starts_while_the_store_fails():
    with disaster.bucket() as store, disaster.cluster_on(store, nodes=3) as cluster:
        cluster.wait_healthy()
        server = cluster.servers[3]
        server.kill()
        store.meter.reset(Distance(is_down=True))
        server.start()
        assert "starts without the store" in server.output()
        store.meter.reset(NEAR)
        harness.wait_until("the store", lambda: "the object store is in use" in server.output())
        cluster.wait_healthy()


def test_restarts_during_an_outage_do_not_count_against_a_waiting_call(cluster):
    mount = cluster.mount_service()
    cluster.store.reset(Distance(is_down=True))
    program = run(mount, "f = open('model', 'wb'); f.write(DATA); f.close()")
    for _ in range(6):
        wait_for_outage(mount, "store")
        mount.crash()
    cluster.store.reset(NEAR)
    assert end(program) == 0


def test_successor_serves_without_its_staging_disk_and_its_first_server():
    with harness.cluster() as cluster:
        cluster.wait_healthy()
        cluster.address = cluster.addresses[1]
        staging = cluster.folder / "staging"
        mount = cluster.mount_service("--staging", staging)
        staging.rename(cluster.folder / "gone")
        staging.touch()
        cluster.servers[1].kill()
        mount.crash()
        (mount.point / "f").write_bytes(DATA)
        assert "goes on without it" in mount.output()


@pytest.mark.parametrize("leaves_mount_point", [False, True])
def test_successor_serves_while_the_directory_of_the_store_is_away(leaves_mount_point):
    with harness.cluster(nodes=1) as cluster, cluster.mounted() as other:
        mount = cluster.mount_service()
        (other / "old").write_bytes(DATA)
        away = cluster.objects.rename(cluster.objects.with_name("away"))
        try:
            if leaves_mount_point:
                cluster.objects.mkdir()
            os.kill(mount.serving_pid, signal.SIGKILL)
            assert end(run(mount, "os.mkdir('new')")) == 0
            programs = [
                run(mount, "assert open('old', 'rb').read() == DATA"),
                run(mount, "open('new/model', 'wb').write(DATA)"),
            ]
            wait_for_outage(mount, "store")
        finally:
            away.rename(cluster.objects)
        assert [end(program) for program in programs] == [0, 0]
        assert (other / "new/model").read_bytes() == DATA


def test_program_can_be_killed_while_a_successor_waits_and_leaves_no_lock(cluster):
    mount = cluster.mount_service()
    lock = "import fcntl; f = open('log', 'a', 1); fcntl.lockf(f, fcntl.LOCK_EX); f.write('1\\n')"
    killed = paused(mount, lock, "os.mkdir('killed')")
    survivor = paused(mount, "f = open('f', 'w', 1); f.write('kept')", "f.close()")
    cluster.servers[1].kill()
    resume(killed)
    resume(survivor)
    wait_for_outage(mount, "metadata")
    os.kill(mount.serving_pid, signal.SIGKILL)
    killed.kill()
    assert end(killed) == -signal.SIGKILL
    cluster.launch_node(1).wait_ready()
    assert end(survivor) == end(run(mount, lock)) == 0
    assert (mount.point / "log").read_text() == "1\n1\n"
    assert (mount.point / "f").read_text() == "kept"


def test_ctrl_c_ends_a_read_of_python_that_waits_for_pages(cluster):
    mount, other = cluster.mount_service(), cluster.mount_service()
    (other.point / "f").write_bytes(DATA)
    cluster.store.reset(Distance(is_down=True))
    handle = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)"
    program = run(mount, f"{handle}; open('f', 'rb').read()")
    wait_for_outage(mount, "store")
    program.send_signal(signal.SIGINT)
    assert end(program) == -signal.SIGINT
    cluster.store.reset(NEAR)
    assert (mount.point / "f").read_bytes() == DATA


def test_save_survives_a_kill_of_the_worker_for_lack_of_memory(cluster):
    with rig.memory_limit(1 << 30) as limited:
        if limited is None:
            pytest.skip("there is no memory control group")
        group = Path(limited[-1]).parent
        limit = next(group.glob("memory.limit_in_bytes"), group / "memory.max")
        with cluster.mount_service("--memory-max", "128M") as mount:
            for pid in (mount.pid, mount.serving_pid):
                (group / "cgroup.procs").write_text(str(pid))
            mount.crash()
            worker = mount.serving_pid
            cluster.store.reset(Distance(is_down=True))
            program = paused(mount, "f = open('f', 'wb'); f.write(DATA * 10)", "f.close()")
            Path(f"/proc/{worker}/oom_score_adj").write_text("1000")
            limit.write_text(str(200 << 20))
            subprocess.run([*limited, sys.executable, "-c", "b'1' * (150 << 20)"], check=False)
            mount.wait_for_successor(worker)
            cluster.store.reset(NEAR)
            resume(program)
            assert end(program) == 0
            assert (mount.point / "f").read_bytes() == DATA * 10


def test_program_goes_on_in_its_new_directory_after_another_mount_has_made_it_too(cluster):
    mount, other = cluster.mount_service(), cluster.mount_service()
    before = "os.makedirs('run/first'); os.fsync(os.open('run', os.O_RDONLY))"
    during = "os.makedirs('run/logs/a'); os.chdir('run/logs'); "
    during += "log = open('early', 'w', 1); log.write('1\\n')"
    after = "log.write('2\\n'); log.close(); open('late', 'w').write('3'); "
    after += "assert len(os.listdir()) == 4"
    program = paused(mount, before, f"{during}; input('made\\n'); {after}")
    cluster.servers[1].kill()
    resume(program)
    assert program.stdout.readline() == b"made\n"
    mount.pause()
    cluster.launch_node(1).wait_ready()
    (other.point / "run/logs/b").mkdir(parents=True)
    resume(program)
    mount.resume()
    assert end(program) == 0
    assert sorted(os.listdir(other.point / "run")) == ["first", "logs"]
    assert sorted(os.listdir(other.point / "run/logs")) == ["a", "b", "early", "late"]
    assert (other.point / "run/logs/early").read_text() == "1\n2\n"


def test_frozen_mount_keeps_its_replaced_file_through_a_restart_and_a_collection(cluster):
    fast_server = harness.under_test({**S3_VARIABLES, **FAST})
    cluster.servers[1].kill()
    cluster.launch_node(1, fast_server).wait_ready()
    mount, other = cluster.mount_service(env=FAST), cluster.mount_service(env=FAST)
    (other.point / "model").write_bytes(DATA)
    program = paused(mount, "f = open('model', 'rb')", "assert f.read() == DATA")
    (other.point / "new").write_bytes(DATA[::-1])
    (other.point / "new").rename(other.point / "model")
    assert cluster.ask("gc")["orphans"] == 0
    mount.pause()
    harness.wait_until("the expiry", lambda: cluster.ask("status")["sessions"] == 1)
    cluster.servers[1].kill()
    cluster.launch_node(1, fast_server).wait_ready()
    assert cluster.ask("gc")["orphans"] == 0
    assert cluster.ask("fsck")["orphans"] == 1
    mount.resume()
    resume(program)
    assert end(program) == 0

    def is_collected():
        cluster.ask("gc")
        return cluster.ask("fsck")["orphans"] == 0

    harness.wait_until("the deletion", is_collected)
