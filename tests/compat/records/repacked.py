"""A file whose bytes a leader has copied into a new segment. The manifest checks its bytes."""

import os

from harness.waiting import expect, retry

from .. import content
from ..jobs import require
from .sets import RecordSet

WRITTEN_BYTES = 1_000_000
KEPT_BYTES = 100_000


def write(records: RecordSet) -> None:
    file = records.make_directory("repacked") / records.name("cut")
    content.write(file, WRITTEN_BYTES)
    sizes = _sizes_of_segments(records, file.name)
    require(len(sizes) == 1 and sizes[0] > WRITTEN_BYTES, f"{file} is in segments of {sizes} bytes")
    os.truncate(file, KEPT_BYTES)

    def attempt() -> None:
        records.deployment.ask("gc")
        sizes = _sizes_of_segments(records, file.name)
        expect(len(sizes) == 1 and sizes[0] < 2 * KEPT_BYTES, f"segments of {sizes} bytes")

    retry(f"the repacking of {file}", attempt)


def _sizes_of_segments(records: RecordSet, name: str) -> list[int]:
    start = content.pattern(name, content.PIECE_BYTES)
    objects = records.deployment.folder.glob("**/objects/*/??/*")
    return [path.stat().st_size for path in objects if start in path.read_bytes()]
