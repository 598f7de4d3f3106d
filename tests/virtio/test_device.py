"""`pando virtio` without QEMU: a guest that works, one that misbehaves, and daemons that die."""

import errno
import fcntl
import os
import random
import stat
import struct
import unittest
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import harness

from .device import device
from .driver import ROOT, Driver, Op, OpenFile, first, message, name
from .front_end import INDIRECT, MEMORY_BYTES, NEXT, QUEUE_SIZE, TABLE, WRITABLE, Slot


class DeviceTest(unittest.TestCase):
    pando: harness.Up

    @classmethod
    def setUpClass(cls) -> None:
        cls.pando = cls.enterClassContext(harness.up("--sync-names"))

    def setUp(self) -> None:
        self.below = f"/{self._testMethodName}"
        self.tree = Path(f"{self.pando.mount}{self.below}")
        self.tree.mkdir()

    def start(self, *flags: object) -> Driver:
        self.socket, self.daemon = self.enterContext(device(self.pando, self.below, *flags))
        return self.enterContext(Driver(self.socket))

    def restart(self) -> None:
        self.daemon.kill()
        self.daemon.start()

    @contextmanager
    def fails(self, number: int) -> Iterator[None]:
        with self.assertRaises(OSError) as caught:
            yield
        self.assertEqual(errno.errorcode[caught.exception.errno or 0], errno.errorcode[number])


class Working(DeviceTest):
    def test_guest_and_mount_see_each_other_at_once(self) -> None:
        guest, data = self.start(), random.randbytes(1 << 20)
        limit = struct.unpack_from("<I", guest.init_reply, 20)[0]
        file = guest.create("a")
        for offset in range(0, len(data), limit):
            guest.write(file, data[offset : offset + limit], offset)
        guest.close_file(file)
        self.assertEqual((self.tree / "a").read_bytes(), data)
        self.assertEqual(guest.read(guest.open(file.inode), limit), data[:limit])
        (self.tree / "a").write_bytes(b"new")
        self.assertEqual(guest.read(guest.open(file.inode)), b"new")
        entry = guest.call(Op.LOOKUP, ROOT, name("a"))
        self.assertEqual(struct.unpack_from("<QQII", entry, 16), (0, 0, 0, 0))
        self.assertEqual(stat.S_IMODE(self.socket.stat().st_mode) & 0o077, 0)

    def test_cache_flag_sets_the_time_to_live(self) -> None:
        (self.tree / "a").touch()
        entry = self.start("--cache", "7").call(Op.LOOKUP, ROOT, name("a"))
        self.assertEqual(struct.unpack_from("<QQ", entry, 16), (7, 7))

    def test_squashed_guest_has_only_the_rights_of_its_user(self) -> None:
        self.tree.chmod(0o777)
        (self.tree / "secret").touch(0o600)
        (self.tree / "public").write_text("kept")
        guest = self.start("--all-squash=1234:56")
        guest.create("own")
        self.assertEqual((self.tree / "own").stat()[4:6], (1234, 56))
        with self.fails(errno.EACCES):
            guest.open(guest.lookup("secret"), os.O_RDONLY)
        (self.tree / "program").touch(0o755)
        with self.fails(errno.EACCES):
            guest.open(guest.lookup("program"), os.O_RDWR | 0x20)  # FMODE_EXEC
        reader = guest.open(guest.lookup("public"), os.O_RDONLY)
        with self.fails(errno.EACCES):
            guest.call(Op.SETATTR, reader.inode, struct.pack("<IIQ72x", 8 | 64, 0, reader.handle))
        self.assertEqual((self.tree / "public").read_text(), "kept")

    def test_tenant_sees_only_its_tree(self) -> None:
        harness.run("tenant", "create", "guests", self.pando.address)
        self.below = ""
        guest = self.start("--tenant", "guests")
        with self.fails(errno.ENOENT):
            guest.lookup(self.tree.name)
        guest.close_file(guest.create("theirs"))
        with self.pando.mounted("--tenant", "guests") as mount:
            self.assertEqual(os.listdir(mount), ["theirs"])

    def test_blocking_lock_waits_for_its_holder(self) -> None:
        guest = self.start()
        with (self.tree / "a").open("w") as held:
            fcntl.flock(held, fcntl.LOCK_EX)
            file = guest.open(guest.lookup("a"))
            waiting = guest.begin_flock(file, Op.SETLKW)
            with self.fails(errno.EAGAIN):
                guest.result(guest.begin_flock(guest.open(file.inode)))
            self.assertFalse(guest.is_done(waiting))
        guest.result(waiting)

    def test_blocking_lock_fails_after_the_limit(self) -> None:
        guest = self.start("--lock-wait", "1")
        with (self.tree / "a").open("w") as held, self.fails(errno.ENOLCK):
            fcntl.flock(held, fcntl.LOCK_EX)
            guest.result(guest.begin_flock(guest.open(guest.lookup("a")), Op.SETLKW))

    def test_paused_machine_keeps_its_mount_and_a_reboot_does_not(self) -> None:
        guest = self.start()
        file = guest.create("a")
        guest.write(file, b"one")
        guest.start_queue(guest.stop_queue())
        self.assertEqual(guest.read(file), b"one")
        guest.mount()
        with self.fails(errno.ESTALE):
            guest.read(file)
        self.assertEqual(guest.read(guest.open(guest.lookup("a"))), b"one")
        guest.call(Op.DESTROY, ROOT)
        with self.fails(errno.EIO):
            guest.lookup("a")

    def test_bad_arguments_get_one_sentence(self) -> None:
        self.start()
        (self.pando.folder / "plain").write_text("kept")
        for socket, below, words in [
            (self.socket, "", "another `pando virtio` serves"),
            (self.pando.folder / "plain", "", "is not a socket"),
            (self.pando.folder / ("x" * 108), "", "too long"),
            (self.pando.folder / "no/folder", "", "cannot use"),
            (self.pando.folder / "free", "/absent", "there is no directory"),
        ]:
            done = harness.attempt("virtio", "--socket", socket, self.pando.address + below)
            self.assertEqual((done.returncode, done.stderr.count("\n")), (1, 1), done.stderr)
            self.assertIn(words, done.stderr)
        self.assertEqual((self.pando.folder / "plain").read_text(), "kept")


class Misbehaving(DeviceTest):
    def test_guessed_numbers_reach_nothing_outside_the_root(self) -> None:
        outside = self.pando.mount / "outside"
        outside.mkdir()
        (outside / "file").write_text("secret")
        directory, secret = outside.stat().st_ino, (outside / "file").stat().st_ino
        (self.tree / "moved").mkdir()
        guest = self.start()
        own, moved = guest.create("own"), guest.lookup("moved")
        (self.tree / "moved").rename(outside / "moved")
        copy = struct.pack("<7Q", own.handle, 0, secret, own.handle, 0, 1, 0)
        for op, inode, body in [
            (Op.GETATTR, secret, bytes(16)),
            (Op.OPEN, secret, bytes(8)),
            (Op.LOOKUP, secret, name(".")),
            (Op.LOOKUP, directory, name("file")),
            (Op.LOOKUP, moved, name("..")),
            (Op.LINK, ROOT, struct.pack("<Q", secret) + name("stolen")),
            (Op.RENAME, ROOT, struct.pack("<Q", directory) + name("own") + name("planted")),
            (Op.COPY_FILE_RANGE, own.inode, copy),
        ]:
            with self.subTest(op), self.fails(errno.ESTALE):
                guest.call(op, inode, body)
        # A listing shows the number of `..`, but gives no right to it.
        guest.read(guest.open(moved, 0, Op.OPENDIR), op=Op.READDIRPLUS)
        self.restart()
        guest.read(guest.open(moved, 0, Op.OPENDIR), op=Op.READDIRPLUS)
        with self.fails(errno.ESTALE):
            guest.lookup("file", directory)

    def test_handles_and_forgotten_inodes_are_checked(self) -> None:
        (self.tree / "listed").touch()
        guest = self.start()
        one, other = guest.create("one"), guest.create("other")
        listing = guest.open(ROOT, 0, Op.OPENDIR)
        for file in (OpenFile(one.inode, other.handle), OpenFile(one.inode, 99), listing):
            with self.fails(errno.EBADF):
                guest.write(file, b"x")
        guest.read(listing, op=Op.READDIRPLUS)
        listed = (self.tree / "listed").stat().st_ino
        self.assertEqual(guest.size(listed), 0)
        guest.forget(listed, 1 << 63)
        with self.fails(errno.ESTALE):
            guest.size(listed)
        with self.fails(errno.EPERM):
            guest.call(Op.MKNOD, ROOT, struct.pack("<IIII", 0o60666, 0x801, 0, 0) + name("disk"))

    def test_wrong_lengths_are_refused(self) -> None:
        guest = self.start()
        file = guest.create("a")
        lookup = message(Op.LOOKUP, ROOT, name("a"))
        transfer = struct.Struct("<QQI20x")
        for request in [
            lookup + b"more",
            lookup[:-1],
            message(Op.LOOKUP, ROOT, b"no end"),
            message(Op.GETATTR, ROOT, bytes(15)),
            message(Op.LOOKUP, ROOT, name("a" * 100_000)),
            message(Op.WRITE, file.inode, transfer.pack(file.handle, 0, 9) + b"short"),
            message(Op.WRITE, file.inode, transfer.pack(file.handle, (1 << 64) - 1, 1) + b"x"),
            message(Op.WRITE, file.inode, transfer.pack(file.handle, 0, 1 << 21) + bytes(1 << 21)),
            message(Op.READ, file.inode, transfer.pack(file.handle, 0, (1 << 32) - 1)),
        ]:
            with self.subTest(request[:60]), self.fails(errno.EINVAL):
                guest.result(guest.offer(guest.prepare(request)))
        self.assertEqual(guest.finish(guest.offer(guest.prepare(lookup[:39]))), b"")
        self.assertEqual(guest.finish(guest.offer(guest.prepare(lookup, 15))), b"")
        slot = guest.prepare(lookup, 20)
        guest.memory[slot.reply + 20 : slot.reply + 200] = b"g" * 180
        with self.fails(errno.EINVAL):
            guest.result(guest.offer(slot))
        self.assertEqual(guest.memory[slot.reply + 20 : slot.reply + 200], b"g" * 180)
        self.assertEqual(guest.size(file.inode), 0)

    def test_loops_and_wild_descriptors_come_back_unanswered(self) -> None:
        guest = self.start()
        request = message(Op.MKDIR, ROOT, bytes(8) + name("made"))
        damages: dict[str, Callable[[Slot], tuple[int, int, int, int, int]]] = {
            "loop": lambda s: (s.head + 1, s.reply, 999, WRITABLE | NEXT, s.head + 1),
            "loop of the request": lambda s: (s.head, s.request, len(request), NEXT, s.head),
            "next is outside": lambda s: (s.head + 1, s.reply, 999, WRITABLE | NEXT, QUEUE_SIZE),
            "outside memory": lambda s: (s.head, MEMORY_BYTES, len(request), NEXT, s.head + 1),
            "address overflows": lambda s: (s.head, (1 << 64) - 8, 99, NEXT, s.head + 1),
            "table in itself": lambda s: (s.head, TABLE + 16 * s.head, 16, INDIRECT, 0),
        }
        for what, damage in damages.items():
            slot = guest.prepare(request)
            guest.describe(*damage(slot))
            self.assertEqual(guest.finish(guest.offer(slot)), b"", what)
        guest.offer(Slot(QUEUE_SIZE + 5))
        with self.fails(errno.ENOENT):
            guest.lookup("made")

    def test_repeated_numbers_and_chains_get_one_right_reply_each(self) -> None:
        for size in range(20):
            (self.tree / str(size)).write_bytes(bytes(size))
        guest = self.start()
        self.daemon.pause()
        slots = [guest.begin(Op.LOOKUP, ROOT, name(str(size))) for size in range(20)]
        for _ in range(20):
            guest.offer(slots[0])
        with self.fails(errno.ENOSYS):
            guest.call(999, ROOT)
        self.daemon.resume()
        self.assertEqual([first(guest.result(slot), 48) for slot in slots], list(range(20)))
        guest.size(ROOT)

    def test_random_requests_are_all_answered(self) -> None:
        guest, chance = self.start("--lock-wait", "1"), random.Random(1)
        file, listing = guest.create("a"), guest.open(ROOT, 0, Op.OPENDIR)
        words = [0] * 8 + [1, 2, 8, 4096, file.handle, listing.handle, file.inode, 1 << 31]
        words += [(1 << 32) - 1, (1 << 63) - 1, 1 << 63, (1 << 64) - 1]
        # These would end the mount, the file or its handles, which the other requests should hit.
        ops = sorted(set(range(55)) - {Op.INIT, Op.DESTROY, Op.FORGET, 42, Op.RELEASE, 29})
        for _ in range(5000):
            count = chance.choice([0, 1, 2, 3, 4, 5, 6, 7, 11])
            fields = [chance.choice([*words, chance.getrandbits(64)]) for _ in range(count)]
            if fields and chance.random() < 0.5:
                fields[0] = file.handle
            names = [name(chance.choice(["b", "", "..", "x/y", "user.x", ".snap"])) for _ in "12"]
            body = struct.pack(f"<{count}Q", *fields) + b"".join(
                names[: chance.choice([0, 0, 1, 2])]
            )
            guest.finish(guest.begin(chance.choice(ops), chance.choice([ROOT, file.inode]), body))
        guest.close_file(guest.create("after"))
        self.assertNotIn("panicked", self.daemon.log.read_text())
        self.assertNotIn("without an unmount", self.daemon.log.read_text())

    def test_vanished_front_end_frees_its_locks_and_the_socket(self) -> None:
        guest = self.start()
        file = guest.create("a")
        guest.result(guest.begin_flock(file))
        guest.write(file, b"last words")
        guest.begin_flock(guest.open(file.inode), Op.SETLKW)
        guest.set_available(30_000)
        guest.close()
        with Driver(self.socket) as second:
            again = second.open(second.lookup("a"))
            second.result(second.begin_flock(again))
            self.assertEqual(second.read(again), b"last words")
        self.daemon.stop(seconds=30)
        harness.wait_until("the end of the device process", lambda: not self.socket.exists())


class Restarting(DeviceTest):
    def test_killed_daemon_keeps_closed_and_synced_bytes_and_their_handles(self) -> None:
        guest = self.start()
        closed, synced, all_synced = (guest.create(each) for each in ("closed", "synced", "all"))
        guest.write(all_synced, b"3")
        guest.call(Op.SYNCFS, ROOT, bytes(8))
        guest.write(closed, b"1")
        guest.close_file(closed)
        guest.write(synced, b"2")
        guest.fsync(synced)
        self.daemon.pause()
        query = guest.begin(Op.LOOKUP, ROOT, name("closed"))
        change = guest.begin(Op.UNLINK, ROOT, name("closed"))
        with self.fails(errno.ENOSYS):
            guest.call(999, ROOT)
        self.restart()
        self.assertEqual(first(guest.result(query)), closed.inode)
        with self.fails(errno.EIO):
            guest.result(change)
        self.assertEqual(guest.read(guest.open(closed.inode)), b"1")
        self.assertEqual(guest.read(all_synced), b"3")
        guest.write(synced, b"more", 1)
        guest.close_file(synced)
        self.assertEqual((self.tree / "synced").read_bytes(), b"2more")

    def test_bytes_that_die_with_the_daemon_give_eio_on_every_handle(self) -> None:
        (self.tree / "old").write_text("old")
        guest = self.start()
        writer, removed = guest.create("a"), guest.create("removed")
        other, replacing = guest.open(writer.inode), guest.lookup("old")
        truncated = guest.open(replacing, os.O_WRONLY | os.O_TRUNC)
        guest.write(writer, b"lost")
        guest.call(Op.UNLINK, ROOT, name("removed"))
        guest.write(removed, b"lost")
        guest.call(Op.FLUSH, removed.inode, struct.pack("<Q16x", removed.handle))
        self.restart()
        with self.fails(errno.EIO):
            guest.fsync(guest.open(replacing))
        for file in (writer, other, truncated):
            for use in (guest.read, guest.fsync, guest.fsync, guest.close_file):
                with self.fails(errno.EIO):
                    use(file)
        with self.fails(errno.ESTALE):
            guest.read(removed)
        self.assertEqual(guest.read(guest.open(writer.inode)), b"")
        self.assertEqual((self.tree / "old").read_text(), "old")

    def test_stopped_daemon_commits_and_open_files_go_on(self) -> None:
        guest = self.start()
        file = guest.create("a")
        guest.write(file, b"before ")
        self.daemon.stop(seconds=30)
        body = struct.pack("<QQI20x", file.handle, 7, 5) + b"after"
        waiting = guest.begin(Op.WRITE, file.inode, body)
        self.daemon.start()
        guest.result(waiting)
        guest.close_file(file)
        self.assertEqual((self.tree / "a").read_text(), "before after")

    def test_wait_for_a_lock_goes_on_with_the_next_daemon(self) -> None:
        guest = self.start()
        with (self.tree / "a").open("w") as held:
            fcntl.flock(held, fcntl.LOCK_EX)
            waiting = guest.begin_flock(guest.open(guest.lookup("a")), Op.SETLKW)
            for end in (self.daemon.stop, self.daemon.kill):
                guest.size(ROOT)
                end()
                self.daemon.start()
            guest.size(ROOT)
            self.assertFalse(guest.is_done(waiting))
        guest.result(waiting)
        with (self.tree / "a").open("w") as other, self.fails(errno.EAGAIN):
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def test_restart_ends_locks_listings_and_snapshot_numbers_with_errors(self) -> None:
        (self.tree / "a").write_text("then")
        harness.run("snapshot", "create", self.tree, "s")
        guest = self.start()
        frozen = guest.lookup("a", guest.lookup("s", guest.lookup(".snap")))
        locked, listing = guest.open(guest.lookup("a")), guest.open(ROOT, 0, Op.OPENDIR)
        guest.result(guest.begin_flock(locked))
        guest.read(listing, op=Op.READDIRPLUS)
        self.restart()
        with self.fails(errno.EIO):
            guest.write(locked, b"unprotected")
        guest.result(guest.begin_flock(guest.open(locked.inode), Op.SETLKW))
        with self.fails(errno.EIO):
            guest.read(listing, offset=2, op=Op.READDIRPLUS)
        self.assertTrue(guest.read(listing, op=Op.READDIRPLUS))
        with self.fails(errno.ESTALE):
            guest.size(frozen)
        self.assertEqual(guest.size(guest.lookup("a", guest.lookup("s", guest.lookup(".snap")))), 4)

    def test_daemon_for_another_directory_is_refused(self) -> None:
        guest = self.start()
        self.daemon.kill()
        done = harness.attempt("virtio", "--socket", self.socket, self.pando.address)
        self.assertIn("has mounted another directory", done.stderr)
        self.daemon.start()
        guest.create("still served")
