# mypy: allow-untyped-defs, allow-untyped-calls, allow-untyped-decorators, allow-subclassing-any
# mypy: disable-error-code="import-not-found, var-annotated"
"""Open files behave as Python's own on a local disk."""

import errno
import functools
import random
import subprocess
import sys

import harness
import pando
import pytest

from .support import content, outcome


def step(file, choose):
    size = choose.choice([0, 1, 100, 70_000, 3 << 20])
    match choose.randrange(7):
        case 0 | 1:
            return file.write(content(size, size))
        case 2:
            return file.read(choose.choice([size, -1]))
        case 3:
            buffer = bytearray(size)
            return file.readinto(buffer), buffer
        case 4:
            return file.seek(size, choose.randrange(3))
        case 5:
            return file.truncate(size)
    return file.tell()


@pytest.mark.parametrize("mode", ["rb", "r+b", "w+b", "wb", "ab"])
def test_random_calls_give_the_results_of_a_local_file(fs, local, tmp_path, mode):
    for folder in (local, tmp_path):
        (folder / "f").write_bytes(content(0, 200_000))
    choices = random.Random(mode), random.Random(mode)
    with fs.open("f", mode) as ours, open(tmp_path / "f", mode) as theirs:
        for _ in range(30):
            assert outcome(step, ours, choices[0]) == outcome(step, theirs, choices[1])
            theirs.flush()
            ours.flush()
    assert (local / "f").read_bytes() == (tmp_path / "f").read_bytes()


def test_text_modes_and_refusals(fs):
    with fs.open("t", "x", encoding="utf-8-sig", newline="\r\n") as file:
        print("ä\nb", file=file)
        fs.sync(file)
    assert fs.read("t") == b"\xef\xbb\xbf\xc3\xa4\r\nb\r\n"
    with fs.open("t", encoding="utf-8-sig") as file:
        assert list(file) == ["ä\n", "b\n"]
    with pytest.raises(ValueError, match="closed file"):
        file.read()
    assert outcome(fs.open, "t", "x") == errno.EEXIST
    assert outcome(fs.open, "/") == errno.EISDIR
    for mode, more in (("rw", {}), ("wb", {"encoding": "ascii"})):
        with pytest.raises(ValueError, match="mode"):
            fs.open("t", mode, **more)
    assert outcome(lambda: fs.rename("t", "t", replace=False)) == errno.EEXIST
    assert fs.stat("t").st_size == 10


def test_file_outlives_its_connection_and_is_stored_at_the_exit(up, local):
    program = f"""if True:
        import pando
        with pando.connect("{up.address}/{local.name}") as fs:
            file = fs.open("left open", "w")
        file.write("buffered")
    """
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert (done.stderr, (local / "left open").read_text()) == (b"", "buffered")


def test_file_whose_bytes_a_quota_has_dropped_is_not_synced_or_renamed():
    # A cluster of its own, because a quota adds requests to those that other tests count.
    with harness.up() as up:
        team = up.mount / "team"
        team.mkdir()
        harness.run("quota", "set", team, "--bytes", "1M")
        with pando.connect(f"{up.address}/team") as fs:
            fs.write("good", b"good")
            file = fs.open("new", "wb", buffering=0)
            file.write(content(1, 600_000))
            (team / "filler").write_bytes(bytes(900_000))
            sync = functools.partial(fs.sync, file)
            for call in (sync, sync, file.close, lambda: fs.rename("new", "good")):
                with pytest.raises(OSError, match="quota") as refusal:
                    call()
                assert refusal.value.errno == errno.EDQUOT
            assert fs.read("good") == b"good"


@pytest.mark.parametrize("mode", ["rb", "r+b"])
def test_open_file_and_batches_see_writes_that_another_client_has_not_synced(up, fs, local, mode):
    fs.write("rows", b"")
    with (
        pando.connect(f"{up.address}/{local.name}") as other,
        other.open("rows", "r+b", buffering=0) as writer,
        fs.open("rows", mode, buffering=0) as reader,
    ):
        for step in range(1, 10):
            assert reader.read(10) == b""
            data = bytes([step]) * 5000 * step
            writer.seek(0)
            writer.write(data)
            if step % 3 == 1:
                assert fs.stat_many(["rows"])[0].st_size == len(data)
            if step % 3 == 2:
                assert fs.read_many(["rows"]) == [data]
            reader.seek(0)
            assert reader.read(100_000) == data
