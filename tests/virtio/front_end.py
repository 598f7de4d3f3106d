"""A hypervisor's side of vhost-user, with split virtqueues in shared memory. It obeys no rules."""

import mmap
import os
import select
import socket
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from harness.waiting import WAIT_SECONDS

SET_FEATURES, SET_OWNER, SET_MEM_TABLE, SET_VRING_NUM, SET_VRING_ADDR = 2, 3, 5, 8, 9
GET_FEATURES, SET_VRING_BASE, GET_VRING_BASE, SET_VRING_KICK, SET_VRING_CALL = 1, 10, 11, 12, 13
VERSION_1, INDIRECT_DESC = 1 << 32, 1 << 28
NEXT, WRITABLE, INDIRECT = 1, 2, 4
QUEUE_SIZE = 64
# The request queue. Queue 0 is for FUSE_FORGET, which the device takes from either.
QUEUE = 1
TABLE, AVAILABLE, USED = 0x1000, 0x2000, 0x3000
# Each pair of descriptors has a slot: the request in one half, the reply in the other.
SLOT_BYTES = 4 << 20
MEMORY_BYTES = SLOT_BYTES * (QUEUE_SIZE // 2 + 1)
# The address at which the memory claims to be mapped here.
MAPPED_AT = 1 << 40


@dataclass(frozen=True)
class Slot:
    """A request in progress."""

    head: int

    @property
    def request(self) -> int:
        return SLOT_BYTES * (self.head // 2 + 1)

    @property
    def reply(self) -> int:
        return self.request + SLOT_BYTES // 2


class FrontEnd:
    def __init__(self, path: Path) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(WAIT_SECONDS)
        self._socket.connect(str(path))
        memory = os.memfd_create("guest")
        os.ftruncate(memory, MEMORY_BYTES)
        self.memory = mmap.mmap(memory, MEMORY_BYTES)
        self._kick, self._call = os.eventfd(0, os.EFD_NONBLOCK), os.eventfd(0, os.EFD_NONBLOCK)
        self._offered = self._taken = 0
        self._free = [Slot(head) for head in range(0, QUEUE_SIZE, 2)]
        self._done: dict[int, int] = {}
        self.send(SET_OWNER)
        self.send(SET_FEATURES, struct.pack("<Q", VERSION_1 | INDIRECT_DESC))
        self.send(
            SET_MEM_TABLE, struct.pack("<IIQQQQ", 1, 0, 0, MEMORY_BYTES, MAPPED_AT, 0), memory
        )
        os.close(memory)
        self.start_queue(0)

    def send(self, kind: int, body: bytes = b"", *descriptors: int) -> None:
        message = struct.pack("<III", kind, 1, len(body)) + body
        socket.send_fds(self._socket, [message], descriptors)

    def _ask(self, kind: int, body: bytes = b"") -> bytes:
        self.send(kind, body)
        return self._socket.recv(20, socket.MSG_WAITALL)[12:]

    def start_queue(self, base: int) -> None:
        rings = (MAPPED_AT + ring for ring in (TABLE, USED, AVAILABLE))
        self.send(SET_VRING_NUM, struct.pack("<II", QUEUE, QUEUE_SIZE))
        self.send(SET_VRING_BASE, struct.pack("<II", QUEUE, base))
        self.send(SET_VRING_ADDR, struct.pack("<IIQQQQ", QUEUE, 0, *rings, 0))
        self.send(SET_VRING_CALL, struct.pack("<Q", QUEUE), self._call)
        self.send(SET_VRING_KICK, struct.pack("<Q", QUEUE), self._kick)
        self._ask(GET_FEATURES)

    def stop_queue(self) -> int:
        """As when the machine is paused. Returns the base for `start_queue`."""
        return int(struct.unpack("<II", self._ask(GET_VRING_BASE, struct.pack("<II", QUEUE, 0)))[1])

    def describe(self, index: int, address: int, length: int, flags: int, following: int) -> None:
        struct.pack_into(
            "<QIHH", self.memory, TABLE + 16 * index, address, length, flags, following
        )

    def prepare(self, request: bytes, reply_bytes: int = SLOT_BYTES // 2) -> Slot:
        """Fills a slot without offering it, so that a test can damage its descriptors."""
        slot = self._free.pop()
        self.memory[slot.request : slot.request + len(request)] = request
        self.describe(slot.head, slot.request, len(request), NEXT, slot.head + 1)
        self.describe(slot.head + 1, slot.reply, reply_bytes, WRITABLE, 0)
        return slot

    def offer(self, slot: Slot) -> Slot:
        entry = AVAILABLE + 4 + 2 * (self._offered % QUEUE_SIZE)
        struct.pack_into("<H", self.memory, entry, slot.head)
        self._offered += 1
        self.set_available(self._offered)
        return slot

    def set_available(self, count: int) -> None:
        with self._index(AVAILABLE) as index:
            index[0] = count & 0xFFFF
        os.eventfd_write(self._kick, 1)

    def _index(self, ring: int) -> memoryview:
        """Reads and writes both bytes at once, which `struct` does not."""
        return memoryview(self.memory)[ring + 2 : ring + 4].cast("H")

    def is_done(self, slot: Slot) -> bool:
        with self._index(USED) as index:
            used = index[0]
        while self._taken & 0xFFFF != used:
            entry = USED + 4 + 8 * (self._taken % QUEUE_SIZE)
            head, length = struct.unpack_from("<II", self.memory, entry)
            if head in self._done or Slot(head) in self._free:
                raise AssertionError(f"chain {head} came back twice")
            self._done[head] = length
            self._taken += 1
        return slot.head in self._done

    def finish(self, slot: Slot) -> bytes:
        """Waits for the chain, and returns what the device has written."""
        while not self.is_done(slot):
            if not select.select([self._call], [], [], WAIT_SECONDS)[0]:
                raise AssertionError(f"no reply within {WAIT_SECONDS} s")
            os.eventfd_read(self._call)
        self._free.append(slot)
        return self.memory[slot.reply : slot.reply + self._done.pop(slot.head)]

    def close(self) -> None:
        """Vanishes without a word."""
        if not self.memory.closed:
            self._socket.close()
            self.memory.close()
            os.close(self._kick)
            os.close(self._call)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
