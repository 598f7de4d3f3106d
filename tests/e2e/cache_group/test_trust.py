"""Who gets an answer from a member."""

import os
import socket
import ssl
import struct
from contextlib import suppress

import harness
import pytest

from .rig import GROUP, MIB, damage, metric, started, wait_for_members

NOBODY = 65534
WAITING = b"\x01\x00"
DONE = b"\x01\x01"


def hello(rig, tenant=""):
    """The first message of a member, to the one that is named `holder`."""
    (folder,) = (rig.folder / "holder.cache").iterdir()
    member = int((folder / "pieces/MEMBER").read_text().split()[0])
    scope = f"{folder.name}/0/{tenant}/job".encode()
    message = bytearray([1, 0, len(scope), *scope])
    while member >= 128:
        message.append(member & 127 | 128)
        member >>= 7
    message.append(member)
    return struct.pack("<H", len(message)) + message


def is_welcome(port, message, certificates=None):
    connection = socket.create_connection(("127.0.0.1", port), timeout=60)
    if certificates:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.load_cert_chain(certificates / "cert.pem", certificates / "key.pem")
        connection = context.wrap_socket(connection)
    with connection, suppress(ConnectionError, ssl.SSLError):
        connection.sendall(message)
        while (answer := connection.recv(4)[2:]) == WAITING:
            pass
        return answer == DONE
    return False


def test_other_local_user_is_refused_also_if_other_machines_are_allowed(rig):
    for flags in ((), ("--cache-allow-remote",)):
        port = harness.free_port()
        with rig.member("holder", "--cache-listen", f"127.0.0.1:{port}", *flags, cache_mib=16):
            message = hello(rig)
            assert is_welcome(port, message)
            assert not is_welcome(port, b"\x04\x00GET /")
            os.seteuid(NOBODY)
            try:
                assert not is_welcome(port, message)
            finally:
                os.seteuid(0)


@pytest.mark.parametrize("cache_mib", [0, 32], ids=["memory", "disk"])
def test_member_sends_encrypted_pieces_and_the_reader_checks_them(tmp_path, cache_mib):
    harness.run("cert", "ca", tmp_path / "ca")
    for role in ("node", "client"):
        harness.run("cert", role, tmp_path / "ca", tmp_path / role)
    with started("--tls", tmp_path / "node") as rig:
        flags = ("--tls", tmp_path / "client")
        files = rig.fill(2, 9 * MIB, *flags)
        holder = rig.member("holder", *flags, cache_mib=cache_mib)
        readers = [rig.member(name, *flags, "--cache-take-only") for name in "abc"]
        wait_for_members([holder, *readers], 1)
        assert rig.epoch(holder, files) == 18
        rig.epoch(readers[0], files)
        assert metric(holder, "cache_group_sent_bytes_total") >= 18 * MIB
        if cache_mib:
            for piece in (rig.folder / "holder.cache").glob("*/pieces/*/*"):
                with piece.open("rb") as file:
                    os.fsync(file.fileno())
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            assert rig.epoch(readers[1], files) == 0
            damage(rig.folder / "holder.cache")
            assert rig.epoch(readers[2], files) > 0


def test_other_tenant_and_revoked_certificate_get_nothing(tmp_path):
    harness.run("cert", "ca", tmp_path / "ca")
    for role in ("node", "admin"):
        harness.run("cert", role, tmp_path / "ca", tmp_path / role)
    for name, tenant in (("holder", "red"), ("reader", "red"), ("other", "blue")):
        harness.run("cert", "client", tmp_path / "ca", tmp_path / name, "--tenant", tenant)
    with started("--tls", tmp_path / "node") as rig:
        admin = (rig.address, "--tls", tmp_path / "admin")
        for tenant in ("red", "blue"):
            harness.run("tenant", "create", tenant, *admin)
        port = harness.free_port()
        flags = ("--tls", tmp_path / "holder")
        files = rig.fill(1, 8 * MIB, *flags)
        holder = rig.member("holder", *flags, "--cache-listen", f"127.0.0.1:{port}", cache_mib=16)
        reader = rig.member("reader", "--tls", tmp_path / "reader", "--cache-take-only")
        wait_for_members([holder, rig.member("other", "--tls", tmp_path / "other")], 1)
        assert (rig.epoch(holder, files), rig.epoch(reader, files)) == (8, 0)

        message = hello(rig, "red")
        assert is_welcome(port, message, tmp_path / "reader")
        assert not is_welcome(port, message, tmp_path / "other")
        assert not is_welcome(port, message)
        harness.run("cert", "revoke", tmp_path / "reader", *admin)
        harness.wait_until(
            "the revocation", lambda: not is_welcome(port, message, tmp_path / "reader"), 14
        )
        assert metric(holder, "cache_group_refusals_total") >= 2


def test_wrong_settings_get_one_sentence(rig):
    mount = ("mount", rig.address, rig.folder / "refused")
    rig.program.refusal("--cache-allow-remote", *mount, *GROUP, "--cache-listen", "0.0.0.0:0")
    rig.program.refusal("cannot listen", *mount, *GROUP, "--cache-listen", rig.address)
    rig.program.refusal("needs --staged", *mount, *GROUP, "--staged-copies", "2")
    rig.program.refusal("--cache-group", "cache", rig.address)
    with rig.mounted() as root:
        rig.program.refusal("no cache group", "warm", "--group", root)
