"""A stand-in for one bucket of S3 on loopback, which delays and counts its requests.

It keeps the objects in memory, in a process of its own. It has no signatures, multipart uploads or
limit on the total rate. `POST /` returns the counters; a body sets a new `Distance` and clears
them. Given a file with a key and a certificate, it also speaks HTTPS on the same port.
"""

import json
import random
import socket
import ssl
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from email.utils import formatdate
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape

from harness.waiting import WAIT_SECONDS, wait_until

CHECKSUM_HEADER = "x-amz-checksum-crc64nvme"
# An answer is sent in steps of this size, each when the connection's rate allows it.
STEP_BYTES = 1 << 20
# The first slow request comes early, so that a short load has one too.
FIRST_SLOW_REQUEST = 20
SLOW_EVERY = 100
BUSY_EVERY = 1000
TLS_HANDSHAKE = b"\x16"
# In the sandbox nothing listens here.
NO_SERVICE = "http://127.0.0.1:1"
S3_VARIABLES = {
    "AWS_ACCESS_KEY_ID": "bench",
    "AWS_SECRET_ACCESS_KEY": "bench-secret",
    "AWS_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT": NO_SERVICE,
    "AWS_METADATA_ENDPOINT": NO_SERVICE,
}


@dataclass(frozen=True)
class Distance:
    """The times of the store. Each latency varies evenly by a third in both directions."""

    # Before the first byte of a GET, and after the last byte of a PUT.
    get_seconds: float = 0.030
    put_seconds: float = 0.045
    # The inverse of one connection's rate.
    byte_seconds: float = 1 / 70e6
    # One request in `SLOW_EVERY` takes this much longer.
    tail_seconds: float = 0.2
    # Each GET and PUT fails, or each that is signed with this key.
    is_down: bool = False
    expired_key: str = ""
    # Each PUT fails.
    refuses_puts: bool = False
    # Each PUT that is signed with this key is denied.
    read_only_key: str = ""
    # One request in `BUSY_EVERY` gets 503 Slow Down.
    is_busy: bool = False


FAR = Distance()
NEAR = Distance(0, 0, 0, 0)


@dataclass
class StoreCounters:
    gets: int = 0
    puts: int = 0
    # A GET counts in full, also if its client leaves early.
    fetched_bytes: int = 0
    stored_bytes: int = 0
    # The longest chain of requests in which each began after the one before it had ended.
    round_trips: int = 0
    # Since the end of the last GET or PUT; zero while one runs.
    quiet_seconds: float = 0


class Meter:
    """Counts each GET and PUT, and chooses its latency."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running = 0
        self._ended = time.monotonic()
        self.reset(NEAR)

    def reset(self, distance: Distance) -> None:
        with self._lock:
            self.distance = distance
            self._counters = StoreCounters()
            self._random = random.Random(1)
            self._arrivals = 0

    def is_too_busy(self) -> bool:
        """Call it once for each request."""
        with self._lock:
            self._arrivals += 1
            return self.distance.is_busy and self._arrivals % BUSY_EVERY == FIRST_SLOW_REQUEST

    def counters(self) -> StoreCounters:
        with self._lock:
            quiet_seconds = 0 if self._running else time.monotonic() - self._ended
            return replace(self._counters, quiet_seconds=quiet_seconds)

    @contextmanager
    def request(self, verb: str, size: int) -> Iterator[float]:
        """Yields the latency in seconds."""
        with self._lock:
            self._running += 1
            # A request that outlasts a reset is no part of a later chain.
            counters = self._counters
            chain = counters.round_trips + 1
            if verb == "PUT":
                self._counters.puts += 1
                self._counters.stored_bytes += size
                latency = self.distance.put_seconds
            else:
                self._counters.gets += 1
                self._counters.fetched_bytes += size
                latency = self.distance.get_seconds
            latency *= self._random.uniform(2 / 3, 4 / 3)
            if (self._counters.gets + self._counters.puts) % SLOW_EVERY == FIRST_SLOW_REQUEST:
                latency += self.distance.tail_seconds
        try:
            yield latency
        finally:
            with self._lock:
                self._running -= 1
                counters.round_trips = max(counters.round_trips, chain)
                self._ended = time.monotonic()


def byte_range(header: str, size: int) -> range:
    """The bytes that a `Range` header selects. They are none if it begins after the end."""
    first, last = header.removeprefix("bytes=").split("-")
    if not first:
        return range(max(0, size - int(last)), size)
    return range(int(first), min(size, int(last) + 1) if last else size)


def sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))


class StoreServer(ThreadingHTTPServer):
    # A mount opens hundreds of connections at once.
    request_queue_size = 4096

    def __init__(self, certificate: str | None = None) -> None:
        super().__init__(("127.0.0.1", 0), StoreConnection)
        self.tls = None
        if certificate:
            self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self.tls.load_cert_chain(certificate)
        self.meter = Meter()
        self.objects: dict[str, bytes] = {}
        # The time of every object.
        self.started = time.time()

    def listing(self, prefix: str, delimiter: str) -> bytes:
        """All keys with a prefix, in one page."""
        modified = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(self.started))
        objects = {key: it for key, it in self.objects.copy().items() if key.startswith(prefix)}
        deep = {key for key in objects if delimiter and delimiter in key[len(prefix) :]}
        entries = "".join(
            f"<CommonPrefixes><Prefix>{escape(folder)}</Prefix></CommonPrefixes>"
            for folder in sorted({key[: key.index(delimiter, len(prefix)) + 1] for key in deep})
        )
        entries += "".join(
            f"<Contents><Key>{escape(key)}</Key><Size>{len(content)}</Size>"
            f"<LastModified>{modified}</LastModified></Contents>"
            for key, content in sorted(objects.items())
            if key not in deep
        )
        page = f"<IsTruncated>false</IsTruncated>{entries}"
        return f"<ListBucketResult>{page}</ListBucketResult>".encode()


class StoreConnection(BaseHTTPRequestHandler):
    server: StoreServer
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    @property
    def key(self) -> str:
        """Empty for the bucket itself."""
        return unquote(urlsplit(self.path).path).lstrip("/").partition("/")[2]

    def setup(self) -> None:
        if self.server.tls and self.request.recv(1, socket.MSG_PEEK) == TLS_HANDSHAKE:
            self.request = self.server.tls.wrap_socket(
                self.request, server_side=True, do_handshake_on_connect=False
            )
        super().setup()

    def handle(self) -> None:
        # A client that has asked twice drops the slower connection.
        with suppress(ConnectionError, ssl.SSLError):
            super().handle()

    def send_head(self, status: int, size: int, content_range: str = "") -> None:
        self.send_response_only(status)
        self.send_header("Content-Length", str(size))
        self.send_header("ETag", '"0"')
        self.send_header("Last-Modified", formatdate(self.server.started, usegmt=True))
        if content_range:
            self.send_header("Content-Range", content_range)
        # S3 verifies this checksum and returns it. Like signatures, it is not verified here.
        if checksum := self.headers.get(CHECKSUM_HEADER):
            self.send_header(CHECKSUM_HEADER, checksum)
        self.end_headers()

    def answer(self, status: int, body: bytes = b"") -> None:
        self.send_head(status, len(body))
        if self.command != "HEAD":
            self.wfile.write(body)

    def refuse(self) -> bool:
        """Answers with an error if the store has a fault."""
        distance = self.server.meter.distance
        signature = self.headers.get("Authorization", "")
        is_expired = f"Credential={distance.expired_key}/" in signature
        is_denied = f"Credential={distance.read_only_key}/" in signature and self.command == "PUT"
        is_busy = self.server.meter.is_too_busy()
        is_down = distance.is_down or (distance.refuses_puts and self.command == "PUT")
        if not (is_down or is_expired or is_denied or is_busy):
            return False
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if is_expired:
            self.answer(400, b"<Error><Code>ExpiredToken</Code></Error>")
        elif is_denied:
            self.answer(403, b"<Error><Code>AccessDenied</Code></Error>")
        elif is_busy:
            self.answer(503, b"<Error><Code>SlowDown</Code></Error>")
        else:
            self.answer(500)
        return True

    def do_GET(self) -> None:
        if self.refuse():
            return
        content = self.server.objects.get(self.key)
        if not self.key:
            query = dict(parse_qsl(urlsplit(self.path).query))
            listing = self.server.listing(query.get("prefix", ""), query.get("delimiter", ""))
            self.answer(200, listing)
        elif content is None:
            self.answer(404, b"<Error><Code>NoSuchKey</Code></Error>")
        elif self.command == "HEAD":
            self.answer(200, content)
        elif "Range" not in self.headers:
            self.send_object(200, memoryview(content))
        elif part := byte_range(self.headers["Range"], len(content)):
            content_range = f"bytes {part[0]}-{part[-1]}/{len(content)}"
            self.send_object(206, memoryview(content)[part.start : part.stop], content_range)
        else:
            self.answer(416, b"<Error><Code>InvalidRange</Code></Error>")

    def do_HEAD(self) -> None:
        self.do_GET()

    def send_object(self, status: int, body: memoryview, content_range: str = "") -> None:
        byte_seconds = self.server.meter.distance.byte_seconds
        with self.server.meter.request("GET", len(body)) as latency:
            first_byte = time.monotonic() + latency
            sleep_until(first_byte)
            self.send_head(status, len(body), content_range)
            for offset in range(0, len(body), STEP_BYTES):
                step = body[offset : offset + STEP_BYTES]
                sleep_until(first_byte + (offset + len(step)) * byte_seconds)
                self.wfile.write(step)

    def do_PUT(self) -> None:
        if self.refuse():
            return
        size = int(self.headers.get("Content-Length", 0))
        last_byte = time.monotonic() + size * self.server.meter.distance.byte_seconds
        with self.server.meter.request("PUT", size) as latency:
            content = self.rfile.read(size)
            if len(content) < size:
                raise ConnectionAbortedError
            sleep_until(max(last_byte, time.monotonic()) + latency)
            if self.key:
                self.server.objects[self.key] = content
            self.answer(200)

    def do_DELETE(self) -> None:
        self.server.objects.pop(self.key, None)
        self.answer(204)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path != "/":
            self.answer(501, b"<Error><Code>NotImplemented</Code></Error>")
            return
        if body:
            self.server.meter.reset(Distance(**json.loads(body)))
        self.answer(200, json.dumps(asdict(self.server.meter.counters())).encode())


@dataclass(frozen=True)
class Store:
    """Controls a stand-in from another process."""

    COMMAND = (sys.executable, "-BP", "-m", "harness.s3_emulator")
    port: int

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def _post(self, body: str) -> StoreCounters:
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=WAIT_SECONDS)) as connection:
            connection.request("POST", "/", body)
            return StoreCounters(**json.load(connection.getresponse()))

    def counters(self) -> StoreCounters:
        return self._post("")

    def reset(self, distance: Distance) -> None:
        self._post(json.dumps(asdict(distance)))


def wait_quiet(stores: list[Store], seconds: float) -> None:
    """Returns when no store has had a GET or PUT for this long, counted from the call."""
    if stores:
        time.sleep(seconds)
    for store in stores:
        wait_until("a quiet store", lambda store=store: store.counters().quiet_seconds >= seconds)


if __name__ == "__main__":
    with StoreServer(*sys.argv[1:]) as server:
        print(json.dumps({"port": server.server_port}), flush=True)
        server.serve_forever()
