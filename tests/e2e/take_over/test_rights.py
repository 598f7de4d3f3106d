"""A replacement neither gains a certificate's rights nor loses the store's by accident."""

import harness
from harness.s3_emulator import NEAR, S3_VARIABLES, Distance

from e2e.cache_group import rig

READER = S3_VARIABLES | {"AWS_ACCESS_KEY_ID": "reader"}
DATA = bytes(2 << 20)


def test_keys_that_only_read_get_a_warning_and_replace_no_others():
    with rig.started() as cluster:
        cluster.store.reset(Distance(0, 0, 0, 0, read_only_key="reader"))
        writer = cluster.mount_service()
        reader = cluster.mount_service(env=READER)
        stated = cluster.mount_service("-o", "ro", env=READER)
        warned = ["saving files will fail" in mount.output() for mount in (writer, reader, stated)]
        assert warned == [False, True, False]

        command = ("mount", "--replace", cluster.address)
        refused = harness.attempt(*command, writer.point, env=READER)
        assert refused.returncode == 1 and "AccessDenied" in refused.stderr
        (writer.point / "model").write_bytes(DATA)
        harness.run(*command, reader.point, env=READER)
        assert (reader.point / "model").read_bytes() == DATA

        harness.run(*command, reader.point, env=S3_VARIABLES)
        reader.crash()
        assert "AccessDenied" in harness.attempt(*command, reader.point, env=READER).stderr


def test_replacement_needs_the_answer_to_its_test_write():
    with rig.started() as cluster:
        mount = cluster.mount_service()
        command = ("mount", "--replace", cluster.address, mount.point)
        cluster.store.reset(Distance(0, 0, 0, 0, refuses_puts=True))
        refused = harness.attempt(*command, env=READER)
        assert refused.returncode == 1 and "takes no write now" in refused.stderr
        cluster.store.reset(NEAR)
        harness.run(*command, env=S3_VARIABLES)


def test_administrators_certificate_replaces_a_clients_only_by_the_flag(tmp_path):
    harness.run("cert", "ca", tmp_path / "ca")
    for role in ("node", "admin", "client"):
        harness.run("cert", role, tmp_path / "ca", tmp_path / role)
    with rig.started("--tls", tmp_path / "node") as cluster:
        mount = cluster.mount_service("--tls", tmp_path / "client")
        command = ("mount", "--replace", cluster.address, mount.point)
        as_admin = S3_VARIABLES | {"PANDO_TLS": str(tmp_path / "admin")}
        refused = harness.attempt(*command, env=as_admin)
        assert refused.returncode == 1 and "name the certificate with --tls" in refused.stderr
        assert rig.metric(mount, "mount_replacements_total") == 0

        harness.run("mount", "--replace", mount.point, env=as_admin)
        harness.run(*command, env=S3_VARIABLES | {"PANDO_TLS": str(tmp_path / "client")})
        harness.run(*command, "--tls", tmp_path / "admin", env=as_admin)
        harness.run(*command, env=as_admin)
