"""The keeper: what `--replace` refuses, crash loops, its own death, and what it reports."""

import errno
import os
import shutil
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
import pytest
from harness.program import Program
from harness.s3_emulator import NEAR, Distance

from e2e.recovery import disaster

from .support import attempt, errno_of, replace

FAST = {"PANDO_TIME_SCALE": "5"}


def metrics(mount):
    return os.getxattr(mount.point, "pando.metrics").decode()


def test_new_program_and_options_serve_and_restarts_are_counted(up, mount, other, tmp_path):
    program = shutil.copy(harness.program(), tmp_path / "pando")
    words = ["mount", "--replace", f"{up.address}/{other.name}", mount.point, "--root-squash"]
    other.chmod(0o777)
    assert Program(program).ask(*words)["pid"] == mount.pid
    os.unlink(program)
    for _ in range(2):
        mount.crash()
    assert os.readlink(f"/proc/{mount.serving_pid}/exe") == f"{program} (deleted)"
    (mount.point / "f").touch()
    assert (other / "f").stat().st_uid == 65534

    assert "mount_crashes_total 2" in metrics(mount)
    assert "mount_replacements_total 1" in metrics(mount)
    (status,) = harness.ask("status", up.address)["restarted_mounts"]
    assert (status["crashes"], status["replacements"]) == (2, 1)
    assert mount.output().count("has crashed: it was killed by SIGKILL") == 2
    mount.stop()
    assert not os.path.ismount(mount.point)


def test_failed_replacement_says_why_and_loses_nothing(up, mount, other):
    source = f"{up.address}/{other.name}"
    with harness.up() as second, open(mount.point / "f", "wb", buffering=0) as file:
        failures = {
            "-o ro must stay": [source, "-o", "ro"],
            "mounted directory must stay": [up.address],
            "another cluster": [f"{second.address}/{other.name}"],
            "absent": [source, "--tls", up.folder / "absent"],
            "into the mount itself": [source, "--log", mount.point / "new/log"],
            # This one is found only after the old worker has ended.
            "local cache": [source, "--local-cache", "/dev/null/cache"],
        }
        for reason, (meta, *flags) in failures.items():
            file.write(b"x")
            done = attempt("mount", "--replace", meta, mount.point, *flags)
            assert done.returncode == 1 and reason in done.stderr
            assert len(done.stderr.splitlines()) == 1
    assert (other / "f").read_bytes() == b"x" * len(failures)
    harness.under_test().refusal("not mounted", "mount", "--replace", up.folder)


def test_successor_gets_the_port_of_its_predecessor(start):
    mount = start("--http", f"127.0.0.1:{harness.free_port()}")
    for _ in range(20):
        replace(mount)


def test_ending_keeper_leaves_its_name_to_the_next_mount(mount):
    device = mount.point.stat().st_dev
    name = f"@pando+{os.major(device)}:{os.minor(device)}/".encode()
    sockets = Path("/proc/net/unix")
    assert name in sockets.read_bytes()
    # The open file keeps the worker for some seconds.
    with open(mount.point / "f", "w"):
        mount.send(signal.SIGTERM)
        harness.wait_until("the end of the socket", lambda: name not in sockets.read_bytes())
        mount.check_alive()
    assert mount.wait() == 0


def test_another_user_cannot_replace(mount, up):
    program = shutil.copy(harness.program(), up.folder / "pando")
    worker = mount.serving_pid
    command = [program, "mount", "--replace", mount.point]
    done = subprocess.run(command, user=65534, capture_output=True, text=True, check=False)
    assert "another user" in done.stderr and mount.serving_pid == worker


def test_replacement_is_refused_while_the_store_takes_nothing():
    with harness.up(env=FAST) as up, up.mount_service(env=FAST) as mount:
        worker = mount.serving_pid
        subprocess.run(["mount", "--bind", "-o", "ro", up.objects, up.objects], check=True)
        with subprocess.Popen(
            ["sh", "-c", 'read _; umount -l "$0"', up.objects], stdin=subprocess.PIPE
        ) as repair:
            file = os.open(mount.point / "f", os.O_WRONLY | os.O_CREAT)
            os.write(file, b"kept")
            done = attempt("mount", "--replace", mount.point)
            repair.communicate()
        os.close(file)
        assert done.returncode == 1 and mount.serving_pid == worker
        assert (up.mount / "f").read_text() == "kept"


def test_up_comes_back_with_its_server(restart):
    with harness.up() as up, open(up.mount / "f", "w+b", buffering=0) as file:
        file.write(b"a")
        os.fsync(file.fileno())
        restart(up.process)
        file.write(b"b")
        os.fsync(file.fileno())
        assert (up.mount / "f").read_text() == "ab"
        harness.run("fsck", up.address)


def test_mount_in_the_background_is_replaced_and_unmounted(up):
    point = up.folder / "background"
    log = up.folder / "background.log"
    keeper = harness.ask("mount", up.address, point, "--daemon", "--log", log)["pid"]
    try:
        harness.run("mount", "--replace", point)
    finally:
        harness.run("umount", point)
    assert log.read_text().count("started: mount") == 2
    assert errno_of(os.readlink, f"/proc/{keeper}/exe") == errno.ENOENT


def test_killed_keeper_takes_its_worker_along_and_can_be_mounted_again(up, start, other):
    mount = start("--local-cache", up.folder / f"cache-{other.name}")
    for _ in range(3):
        worker = mount.serving_pid
        mount.send(signal.SIGKILL)
        mount.wait()
        mount.start()
        assert errno_of(os.readlink, f"/proc/{worker}/exe") == errno.ENOENT
        assert os.listdir(mount.point) == []


def test_failed_cache_disk_does_not_end_the_mount(up, start, other):
    cache = up.folder / f"cache-{other.name}"
    mount = start("--local-cache", cache)
    (other / "f").write_text("kept")
    shutil.rmtree(cache)
    cache.touch()
    assert "local cache" in attempt("mount", "--replace", mount.point).stderr
    assert (mount.point / "f").read_text() == "kept"
    mount.crash()
    assert (mount.point / "f").read_text() == "kept"
    assert mount.output().count("without its local cache") == 2


@pytest.mark.parametrize("is_forced", [False, True])
def test_callers_get_an_error_if_no_worker_can_start(start, is_forced):
    mount = start(env=None if is_forced else FAST)
    for descriptor in os.scandir(f"/proc/{mount.pid}/fd"):
        if "pando-state" in os.readlink(descriptor):
            # This marks the state as incomplete.
            with open(descriptor, "r+b") as state:
                state.write(b"\1")
    os.kill(mount.serving_pid, signal.SIGKILL)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(errno_of, os.listdir, mount.point)
        harness.wait_until("a failed start", lambda: "cannot take" in mount.output())
        if is_forced:
            harness.run("umount", "--force", mount.point)
        assert waiting.result(30) == errno.ENOTCONN
    assert mount.wait() == 1
    assert errno_of(os.listdir, mount.point) == (None if is_forced else errno.ENOTCONN)
    begun = attempt("checkpoint", "begin", mount.point / "run/step-1")
    assert ("is not in a mount" if is_forced else "not connected") in begun.stderr


def test_kills_of_workers_that_wait_for_an_outage_never_end_the_mount(up, start, other):
    # The keeper then gives up after 15 s.
    mount = start(env={"PANDO_TIME_SCALE": "3"})

    def kill_and_await_next_report():
        reports = mount.output().count("waited for")
        os.kill(mount.serving_pid, signal.SIGKILL)
        harness.wait_until("a wait", lambda: mount.output().count("waited for") > reports)
        time.sleep(0.2)

    with open(mount.point / "f", "wb", buffering=0) as file:
        file.write(b"kept")
        up.process.pause()
        try:
            end = time.monotonic() + 20
            while time.monotonic() < end:
                kill_and_await_next_report()
        finally:
            up.process.resume()
    assert (other / "f").read_text() == "kept"


def test_kills_at_each_moment_of_a_take_over_lose_nothing(mount, other):
    (mount.point / "d").mkdir()
    with open(mount.point / "d/f", "w+b", buffering=0) as file:
        file.write(b"a")
        os.fsync(file.fileno())
        os.unlink(mount.point / "d/f")
        for delay_ms in range(0, 60, 3):
            (mount.point / f"d/{delay_ms}").touch()
            worker = mount.serving_pid
            os.kill(worker, signal.SIGKILL)
            while (successor := mount.serving_pid) in (worker, mount.pid):
                mount.check_alive()
            time.sleep(delay_ms / 1000)
            os.kill(successor, signal.SIGKILL)
            mount.wait_for_successor(successor)
        assert os.pread(file.fileno(), 2, 0) == b"a"
    replace(mount)
    assert len(os.listdir(other / "d")) == 20


def test_slow_close_outlasts_many_crashes():
    with disaster.bucket() as store, disaster.cluster_on(store) as cluster:
        mount = cluster.mount_service()
        path = mount.point / "f"
        store.meter.reset(Distance(0, 0, byte_seconds=6 / 2**20, tail_seconds=0))
        with subprocess.Popen(["dd", "if=/dev/zero", f"of={path}", "bs=1M", "count=1"]) as writer:
            harness.wait_until("the write", lambda: path.exists() and path.stat().st_size)
            for _ in range(8):
                time.sleep(0.05)
                mount.crash()
            store.meter.reset(NEAR)
        assert writer.returncode == 0 and path.read_bytes() == bytes(2**20)


def test_replacement_that_cannot_reach_the_store_is_refused():
    with disaster.bucket() as store:
        env = disaster.variables(store)
        with disaster.cluster(url=disaster.URL, env=env) as cluster:
            mount = cluster.mount_service()
            wrong = env | FAST | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{harness.free_port()}"}
            done = harness.attempt("mount", "--replace", cluster.address, mount.point, env=wrong)
            assert "the object store does not answer" in done.stderr
            assert "mount_replacements_total 0" in metrics(mount)
            (mount.point / "f").write_bytes(bytes(1 << 20))
