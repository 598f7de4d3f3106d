"""A model and a dataset that are read through `mmap`, in the order of Hugging Face's libraries.

The libraries are not needed. Every byte that is read is checked.
"""

import json
import mmap
import multiprocessing
import random
import zlib
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from .files import check, content
from .floors import MIB

BFLOAT16_BYTES = 2
# A safetensors file begins with the length of its header.
LENGTH_BYTES = 8
INDEX_FILE = "model.safetensors.index.json"
# A row has 1,024 tokens, and `datasets` writes 1,000 rows to each record batch.
ROW_BYTES = 4096
BATCH_ROWS = 1000
BATCH_HEADER_BYTES = 256
ARROW_CONTINUATION = b"\xff" * 4
BATCH_BYTES = BATCH_HEADER_BYTES + BATCH_ROWS * ROW_BYTES
# Depending on the processor, `memcpy` reads forwards or backwards. Short copies give the same
# order of page faults on each machine.
COPY_BYTES = MIB // 16


@contextmanager
def _mapped(path: Path) -> Iterator[mmap.mmap]:
    with (
        path.open("rb") as file,
        mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE, mmap.PROT_READ) as mapping,
    ):
        yield mapping


@dataclass(frozen=True)
class Tensor:
    name: str
    elements: int

    @property
    def size(self) -> int:
        return self.elements * BFLOAT16_BYTES

    def blocks(self) -> Iterator[memoryview]:
        first = zlib.crc32(self.name.encode())
        for number, offset in enumerate(range(0, self.size, COPY_BYTES)):
            yield content(first + number, min(COPY_BYTES, self.size - offset))


def _write_safetensors(path: Path, tensors: list[Tensor]) -> None:
    """Sorts the tensors by name, as the library does if they have one type."""
    tensors = sorted(tensors, key=lambda tensor: tensor.name)
    entries = {}
    offset = 0
    for tensor in tensors:
        span = [offset, offset + tensor.size]
        entries[tensor.name] = {"dtype": "BF16", "shape": [tensor.elements], "data_offsets": span}
        offset += tensor.size
    header = json.dumps(entries).encode()
    header += b" " * (-len(header) % LENGTH_BYTES)
    with path.open("wb", buffering=MIB) as out:
        out.write(len(header).to_bytes(LENGTH_BYTES, "little") + header)
        for tensor in tensors:
            out.writelines(tensor.blocks())


def _tensor_offsets(shard: mmap.mmap) -> dict[str, int]:
    data_offset = LENGTH_BYTES + int.from_bytes(shard[:LENGTH_BYTES], "little")
    entries = json.loads(shard[LENGTH_BYTES:data_offset])
    return {name: data_offset + entry["data_offsets"][0] for name, entry in entries.items()}


@dataclass(frozen=True)
class ShardedModel:
    """A small Llama in safetensors files. Its tensors have up to 8 MiB, like a model's experts."""

    layers: int
    shards: int

    def tensors(self) -> list[Tensor]:
        """In the order of the model's modules, which is not the order in the files."""
        width = 1024
        square = width * width
        tensors = [Tensor("model.embed_tokens.weight", 4 * square)]
        for number in range(self.layers):
            layer = f"model.layers.{number}"
            for part in "q", "k", "v", "o":
                elements = square // 4 if part in ("k", "v") else square
                tensors.append(Tensor(f"{layer}.self_attn.{part}_proj.weight", elements))
            for part in "gate", "up", "down":
                tensors.append(Tensor(f"{layer}.mlp.{part}_proj.weight", square * 11 // 4))
            for part in "input", "post_attention":
                tensors.append(Tensor(f"{layer}.{part}_layernorm.weight", width))
        return [*tensors, Tensor("model.norm.weight", width), Tensor("lm_head.weight", 4 * square)]

    @property
    def size(self) -> int:
        return sum(tensor.size for tensor in self.tensors())

    def save(self, folder: Path) -> None:
        tensors = self.tensors()
        per_shard = -(-len(tensors) // self.shards)
        weight_map = {}
        for shard in range(self.shards):
            file = f"model-{shard + 1:05}-of-{self.shards:05}.safetensors"
            own = tensors[shard * per_shard : (shard + 1) * per_shard]
            _write_safetensors(folder / file, own)
            weight_map.update({tensor.name: file for tensor in own})
        (folder / INDEX_FILE).write_text(json.dumps({"weight_map": weight_map}))

    def load(self, folder: Path) -> None:
        """`from_pretrained` maps all shards, and touches the first byte of each tensor.

        Then `.to("cuda")` copies the tensors in the order of the modules.
        """
        weight_map = json.loads((folder / INDEX_FILE).read_text())["weight_map"]
        with ExitStack() as stack:
            shards = {}
            offsets = {}
            for file in sorted(set(weight_map.values())):
                shards[file] = stack.enter_context(_mapped(folder / file))
                offsets.update(_tensor_offsets(shards[file]))
            for tensor in sorted(self.tensors(), key=lambda tensor: tensor.name):
                file = weight_map[tensor.name]
                shards[file].seek(offsets[tensor.name])
                check(shards[file].read(1), next(tensor.blocks())[:1], folder / file)
            for tensor in self.tensors():
                file = weight_map[tensor.name]
                shards[file].seek(offsets[tensor.name])
                for block in tensor.blocks():
                    check(shards[file].read(len(block)), block, folder / file)


@dataclass(frozen=True)
class MappedDataset:
    """One file that is laid out like an Arrow stream: batches of rows, each after its header."""

    batches: int

    @property
    def size(self) -> int:
        return self.batches * BATCH_BYTES

    def path(self, folder: Path) -> Path:
        return folder / "data-00000-of-00001.arrow"

    def _header(self, batch: int) -> memoryview:
        length = BATCH_HEADER_BYTES - len(ARROW_CONTINUATION) - 4
        prefix = ARROW_CONTINUATION + length.to_bytes(4, "little")
        return memoryview(prefix + content(-1 - batch, length))

    def save(self, folder: Path) -> None:
        with self.path(folder).open("wb", buffering=MIB) as out:
            for batch in range(self.batches):
                out.write(self._header(batch))
                rows = range(batch * BATCH_ROWS, (batch + 1) * BATCH_ROWS)
                out.writelines(content(row, ROW_BYTES) for row in rows)

    def read_shuffled(self, folder: Path, rows: int, workers: int) -> None:
        """`load_from_disk` reads each header in turn. Then the workers of a loader take rows."""
        path = self.path(folder)
        chosen = random.Random(1).sample(range(self.batches * BATCH_ROWS), rows)
        shares = [chosen[worker::workers] for worker in range(workers)]
        with _mapped(path) as mapping:
            for batch in range(self.batches):
                mapping.seek(batch * BATCH_BYTES)
                check(mapping.read(BATCH_HEADER_BYTES), self._header(batch), path)
            # Threads would take turns, because a page fault keeps the interpreter's lock.
            with ProcessPoolExecutor(workers, multiprocessing.get_context("fork")) as pool:
                list(pool.map(partial(_read_rows, path), shares))


def _read_rows(path: Path, rows: list[int]) -> None:
    with _mapped(path) as mapping:
        for row in rows:
            batch, place = divmod(row, BATCH_ROWS)
            mapping.seek(batch * BATCH_BYTES + BATCH_HEADER_BYTES + place * ROW_BYTES)
            check(mapping.read(ROW_BYTES), content(row, ROW_BYTES), path)
