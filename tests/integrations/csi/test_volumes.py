"""Volumes, their snapshots and their clones."""

import errno
import os
import time

import grpc
import harness
import pytest
from harness.waiting import expect, retry

from .client import READ_ONLY, WRITABLE, CallError
from .driver import MIB, of_snapshot, of_volume, running, size_of, static


def twice(call, *arguments, **named):
    first = call(*arguments, **named)
    assert call(*arguments, **named) == first
    return first


def refused(pattern):
    return pytest.raises(CallError, match=pattern)


def assert_nothing_is_left(cluster, root):
    assert os.listdir(root / "volumes") == []
    harness.wait_until("no quota", lambda: not cluster.ask("quota list")["quotas"])
    assert cluster.ask("fsck")["problems"] == []


def test_driver_describes_itself(driver):
    assert driver.call("GetPluginInfo")["name"] == "csi.pando"
    assert driver.call("NodeGetInfo") == {"node_id": "gpu-1"}
    kinds = {one["rpc"]["type"] for one in driver.call("ControllerGetCapabilities")["capabilities"]}
    assert kinds == {
        "CREATE_DELETE_VOLUME",
        "CREATE_DELETE_SNAPSHOT",
        "CLONE_VOLUME",
        "EXPAND_VOLUME",
    }
    assert driver.call("GetPluginCapabilities")["capabilities"] == [
        {"service": {"type": "CONTROLLER_SERVICE"}},
        {"volume_expansion": {"type": "ONLINE"}},
    ]
    assert driver.call("NodeGetCapabilities")["capabilities"] == [
        {"rpc": {"type": "GET_VOLUME_STATS"}}
    ]
    with refused("UNIMPLEMENTED"):
        driver.call("ListVolumes")


def test_claim_is_a_directory_with_a_quota_that_can_grow(cluster, driver, root):
    volume = twice(driver.create, "claim", 4 * MIB, parameters={"owner": "7:8", "mode": "2770"})
    assert int(volume["capacity_bytes"]) == 4 * MIB
    target = twice(driver.publish, volume, driver.target())
    found = target.stat()
    assert (found.st_uid, found.st_gid, found.st_mode & 0o7777) == (7, 8, 0o2770)
    assert os.listdir(target) == []
    (target / "fits").write_bytes(bytes(3 * MIB))
    with pytest.raises(OSError, match="quota"):
        (target / "too-much").write_bytes(bytes(2 * MIB))
    (target / "too-much").unlink()

    def reports_usage():
        space, inodes = driver.call("NodeGetVolumeStats", volume_id="x", volume_path=str(target))[
            "usage"
        ]
        assert (space["unit"], inodes["unit"]) == ("BYTES", "INODES")
        expect(
            [int(space.get(key, 0)) for key in ("total", "used", "available")]
            == [4 * MIB, 3 * MIB, MIB],
            space,
        )

    retry("the usage", reports_usage)
    harness.run("quota", "set", root / "volumes/claim", "--inodes", "1000")
    grow = {"volume_id": "claim", "capacity_range": {"required_bytes": 16 * MIB}}
    assert twice(driver.call, "ControllerExpandVolume", **grow) == {"capacity_bytes": str(16 * MIB)}
    harness.wait_until("the new size", lambda: size_of(target) == 16 * MIB)
    assert os.statvfs(target).f_files == 1000
    (target / "more").write_bytes(bytes(8 * MIB))

    twice(driver.unpublish, target)
    assert not target.exists()
    assert (root / "volumes/claim/data/fits").stat().st_size == 3 * MIB
    twice(driver.delete, volume)
    assert_nothing_is_left(cluster, root)


def test_snapshot_outlives_its_volume_and_is_shown_or_cloned(cluster, driver, root):
    volume = driver.create("source")
    target = driver.publish(volume)
    (target / "file").write_text("old")
    os.link(target / "file", target / "link")
    snapshot = twice(driver.snapshot, volume, "before")
    assert snapshot["ready_to_use"]
    (target / "file").write_text("new")
    with pytest.raises(FileNotFoundError):
        (target / ".snap/before").rmdir()
    with refused("ALREADY_EXISTS"):
        driver.snapshot(other := driver.create("other"), "before")
    of_live = twice(driver.create, "of-live", source=of_volume(volume))
    assert os.listdir(target / ".snap") == ["before"]
    driver.unpublish(target)
    twice(driver.delete, volume)

    copy = twice(driver.create, "copy", source=of_snapshot(snapshot))
    view = twice(driver.create, "view", capability=READ_ONLY, source=of_snapshot(snapshot))
    assert copy["content_source"] == of_snapshot(snapshot)
    copied, shown = driver.publish(copy), driver.publish(view, capability=READ_ONLY)
    assert [(path / "link").read_text() for path in (copied, shown)] == ["old", "old"]
    assert (driver.publish(of_live) / "link").read_text() == "new"
    (copied / "file").write_text("mine")
    assert (copied / "link").read_text() == "mine"
    with pytest.raises(OSError, match="Read-only"):
        (shown / "file").write_text("mine")
    check = {"volume_id": "view", "volume_capabilities": [WRITABLE]}
    assert "confirmed" not in driver.call("ValidateVolumeCapabilities", **check)
    with refused("FAILED_PRECONDITION: volume view shows"):
        driver.call("DeleteSnapshot", snapshot_id=snapshot["snapshot_id"])

    for made in (view, copy, of_live, other):
        twice(driver.delete, made)
    twice(driver.call, "DeleteSnapshot", snapshot_id=snapshot["snapshot_id"])
    assert_nothing_is_left(cluster, root)


def test_refused_creation_leaves_nothing(cluster, driver, root):
    volume = driver.create("source")
    target = driver.publish(volume)
    (target / "file").write_bytes(bytes(2 * MIB))
    (target / ".snap/mine").mkdir()
    with refused("RESOURCE_EXHAUSTED"):
        driver.create("small", MIB, source=of_volume(volume))
    with refused("NOT_FOUND"):
        driver.create("orphan", source=of_snapshot({"snapshot_id": "source@none"}))
    for other in ({"size": 128 * MIB}, {"source": of_volume(volume)}):
        with refused("ALREADY_EXISTS"):
            driver.create("source", **other)
    with refused("FAILED_PRECONDITION: a program has made snapshots"):
        driver.delete(volume)
    assert os.listdir(root / "volumes") == ["source"]
    assert os.listdir(target / ".snap") == ["mine"]
    (target / ".snap/mine").rmdir()
    driver.delete(volume)
    assert_nothing_is_left(cluster, root)


def test_directory_that_the_driver_has_not_made_is_never_changed(driver, root):
    (root / "volumes/theirs/data").mkdir(parents=True)
    with refused("ALREADY_EXISTS.*no volume"):
        driver.create("theirs")
    with refused("NOT_FOUND"):
        driver.call(
            "ControllerExpandVolume", volume_id="theirs", capacity_range={"required_bytes": 1}
        )
    for name in ("theirs", "/volumes/theirs", "..", "no-tenant/theirs"):
        driver.call("DeleteVolume", volume_id=name)
    assert (root / "volumes/theirs/data").is_dir()


def test_bad_requests_get_one_sentence(driver):
    for pattern, request in [
        ("a name has", {"name": "../up"}),
        ("name is missing", {"name": ""}),
        ("negative", {"size": -1}),
        ('no parameter "tenat"', {"parameters": {"tenat": "red"}}),
        ("numeric ids", {"parameters": {"owner": "alice"}}),
        ("octal", {"parameters": {"mode": "999"}}),
        ("no block volumes", {"capability": {"block": {}, "access_mode": WRITABLE["access_mode"]}}),
        (
            'no mount option "tls"',
            {"capability": {**WRITABLE, "mount": {"mount_flags": ["tls=/"]}}},
        ),
    ]:
        with refused(f"INVALID_ARGUMENT: .*{pattern}"):
            driver.create(**{"name": "claim", **request})
    with refused("FAILED_PRECONDITION: there is no tenant red; make it"):
        driver.create("claim", parameters={"tenant": "red"})
    with refused("mount options are wrong: .*at least 64"):
        driver.publish(static("/"), options=["memory_max=1K"])
    with refused("there is no tenant red"):
        driver.publish(static("/", tenant="red"))


def test_pod_cannot_choose_a_directory(driver, root):
    (root / "datasets/images").mkdir(parents=True)
    (root / "datasets/images/cat").write_text("cat")
    (root / "datasets/link").symlink_to("/etc")
    target = driver.publish(static("/datasets/images"), readonly=True)
    assert (target / "cat").read_text() == "cat"
    with pytest.raises(OSError) as error:
        (target / "dog").write_text("dog")
    assert error.value.errno == errno.EROFS
    assert os.statvfs(target).f_flag & os.ST_NOSUID
    for pattern, volume in [
        ("cannot define a volume", static("/", **{"csi.storage.k8s.io/ephemeral": "true"})),
        ("INVALID_ARGUMENT", static("/datasets/../..")),
        ("INVALID_ARGUMENT", static("datasets")),
        ("symbolic link", static("/datasets/link")),
        ("is not a directory", static("/datasets/images/cat")),
        ("NOT_FOUND: there is no directory /missing", static("/missing")),
    ]:
        with refused(pattern):
            driver.publish(volume)
    with refused("ALREADY_EXISTS"):
        driver.publish(static("/datasets"), target, readonly=True)
    with refused("ALREADY_EXISTS"):
        driver.publish(static("/datasets/images"), target)
    assert driver.mounted("pods") == [target]


def test_files_at_an_unmounted_target_are_not_deleted(driver):
    target = driver.target()
    target.mkdir()
    (target / "file").write_text("kept")
    with refused("not empty"):
        driver.unpublish(target)
    assert (target / "file").read_text() == "kept"


def test_tenant_has_its_own_volumes_mount_and_certificate():
    with harness.folder() as keys:
        harness.run("cert", "ca", keys / "ca")
        for role, name, *more in [
            ("node", "node"),
            ("admin", "admin"),
            ("client", "red", "--tenant", "red"),
        ]:
            harness.run("cert", role, keys / "ca", keys / name, *more)
        files = {"ca.crt": "ca.pem", "tls.crt": "cert.pem", "tls.key": "key.pem"}
        secrets = {key: (keys / "red" / name).read_text() for key, name in files.items()}
        program = harness.under_test({"PANDO_TLS": str(keys / "admin")})
        with (
            harness.cluster("--tls", keys / "node", nodes=1, program=program) as cluster,
            running(cluster) as driver,
        ):
            for name in ("red", "blue"):
                program.run("tenant", "create", name, *cluster.meta, "--bytes", "2M")
            red = driver.create("claim", parameters={"tenant": "red"})
            blue = driver.create("claim", parameters={"tenant": "blue"})
            target = driver.publish(red, secrets=secrets)
            (target / "file").write_text("red")
            assert size_of(target) == 2 * MIB
            assert os.listdir(driver.publish(blue)) == []
            assert (driver.publish(static("/red/volumes/claim/data")) / "file").read_text() == "red"
            with refused("the certificate is for tenant red, not blue"):
                driver.publish(blue, secrets=secrets)
            with refused("another tenant"):
                driver.create("copy", source=of_volume(red), parameters={"tenant": "blue"})

            # The successor gets the key from the other processes.
            driver.mounts.kill()
            driver.start("mounts")
            (target / "later").write_text("red")
            assert not any(
                secrets["tls.key"][40:80] in log.read_text() for log in cluster.folder.glob("*.log")
            )


def test_clone_outlasts_its_deadline_and_a_kill_of_the_controller(cluster, driver, root):
    volume = driver.create("source")
    source = driver.publish(volume)
    for number in range(1500):
        (source / f"{number % 30}/{number}").mkdir(parents=True)
    # A snapshot by another client can lack the newest entries of a delegated directory.
    for directory in source.iterdir():
        descriptor = os.open(directory, os.O_RDONLY)
        os.fsync(descriptor)
        os.close(descriptor)
    with refused("DEADLINE_EXCEEDED"):
        driver.create("copy", source=of_volume(volume), seconds=0.1)
    harness.wait_until("a part", (root / "volumes/copy/incomplete/.pando-copy").exists)
    with refused("ABORTED"):
        driver.create("copy", source=of_volume(volume))
    driver.controller.kill()
    assert not (root / "volumes/copy/data").exists()
    driver.start("controller")
    copy = driver.create("copy", source=of_volume(volume))
    assert sum(len(names) for _, names, _ in os.walk(driver.publish(copy))) == 1530
    assert os.listdir(root / "volumes/copy") == ["data"]
    assert os.listdir(source / ".snap") == []


def test_each_call_can_be_cut_off_at_any_time(cluster, driver, root):
    source = driver.create("source")
    (driver.publish(source) / "file").write_text("text")
    snapshot = {"snapshot_id": "new@snapshot"}
    target = driver.target()
    volume = {"volume_id": "new", "volume_context": {"path": "/volumes/new/data"}}
    steps = [
        ("controller", lambda **more: driver.create("new", source=of_volume(source), **more)),
        (
            "controller",
            lambda **more: driver.call(
                "CreateSnapshot", source_volume_id="new", name="snapshot", **more
            ),
        ),
        (
            "controller",
            lambda **more: driver.create(
                "view", capability=READ_ONLY, source=of_snapshot(snapshot), **more
            ),
        ),
        ("node", lambda **more: driver.publish(volume, target, **more)),
        (
            "node",
            lambda **more: driver.call(
                "NodeUnpublishVolume", volume_id="new", target_path=str(target), **more
            ),
        ),
        ("controller", lambda **more: driver.call("DeleteVolume", volume_id="new", **more)),
        ("controller", lambda **more: driver.call("DeleteVolume", volume_id="view", **more)),
        ("controller", lambda **more: driver.call("DeleteSnapshot", **snapshot, **more)),
    ]
    for seconds in (0.003, 0.006, 0.012, 0.025, 0.05):
        for role, step in steps:
            try:
                step(seconds=seconds)
            except CallError as error:
                assert error.code == "DEADLINE_EXCEEDED"
            getattr(driver, role).kill()
            setattr(driver, role, driver.start(role))
            step()
            if target.exists():
                assert (target / "file").read_text() == "text"
                assert driver.mounted().count(target) == 1
        assert os.listdir(root / "volumes") == ["source"]
        assert os.listdir(root / "volumes/source/.snap") == []
    driver.delete(source)
    assert_nothing_is_left(cluster, root)


def test_one_mount_serves_a_hundred_volumes(driver):
    times = []
    for number in range(100):
        began = time.monotonic()
        (driver.publish(driver.create(f"claim-{number}")) / "name").write_text(str(number))
        times.append(time.monotonic() - began)
    print(f"made, mounted and written in {sorted(times)[50]:.3f} s, at most {max(times):.3f} s")
    assert [(target / "name").read_text() for target in driver.mounted("pods")] == list(
        map(str, range(100))
    )
    assert len(driver.workers()) == 1
    # The median, because the tests share their machine.
    assert sorted(times)[50] < 1


def test_kubelet_can_register_the_driver_with_a_path_as_its_authority(driver):
    socket = driver.kubelet / "plugins_registry/csi.pando-reg.sock"
    options = [("grpc.default_authority", str(socket).replace("/", "%2F"))]
    with grpc.insecure_channel(f"unix:{socket}", options) as channel:
        info = channel.unary_unary("/pluginregistration.Registration/GetInfo")(b"", timeout=60)
        notify = channel.unary_unary("/pluginregistration.Registration/NotifyRegistrationStatus")
        assert notify(b"\x08\x01", timeout=60) == b""
    assert info.startswith(b"\x0a\x09CSIPlugin\x12\x09csi.pando\x1a")
    assert bytes(driver.folder / "csi.sock") in info
