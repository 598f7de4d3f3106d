"""Loads the model with Run:ai's streamer, which reads plain objects and needs no mount."""

import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from harness import Process
from harness.s3_emulator import FAR, Store
from harness.sandbox import tool

from .loads import MODEL, MODEL_ROW
from .report import Figure

NAME = "Run:ai"
# It runs in the streamer's own Python, and prints the seconds of the load alone.
LOAD_PROGRAM = """
import sys, time
from runai_model_streamer import SafetensorsStreamer
with SafetensorsStreamer() as streamer:
    began = time.monotonic()
    streamer.stream_files(sys.argv[1:])
    size = sum(tensor.clone().nbytes for _, tensor in streamer.get_tensors())
    print(time.monotonic() - began, size)
"""


def _upload(store: Store, file: Path) -> str:
    with closing(HTTPConnection("127.0.0.1", store.port)) as connection:
        connection.request("PUT", f"/bench/{file.name}", file.read_bytes())
        connection.getresponse().read()
    return f"s3://bench/{file.name}"


def measure(python: Path, folder: Path) -> list[Figure]:
    folder.mkdir()
    MODEL.save(folder)
    with Process(list(Store.COMMAND), folder / "store.log") as stand_in:
        stand_in.start()
        store = Store(stand_in.ready["port"])
        objects = [_upload(store, file) for file in sorted(folder.glob("*.safetensors"))]
        variables = [
            f"AWS_ENDPOINT_URL={store.url}",
            f"RUNAI_STREAMER_S3_ENDPOINT={store.url}",
            "RUNAI_STREAMER_S3_USE_VIRTUAL_ADDRESSING=0",
        ]
        store.reset(FAR)
        seconds, size = tool("env", *variables, python, "-c", LOAD_PROGRAM, *objects).split()[-2:]
        counters = store.counters()
    assert int(size) == MODEL.size, "the streamer has not returned all tensors"
    print(f"{NAME}: {MODEL_ROW}: {float(seconds) * 1000:.0f} ms", file=sys.stderr)
    return [
        Figure(MODEL_ROW, "ms", float(seconds) * 1000),
        Figure(MODEL_ROW, "GETs", counters.gets),
        Figure(MODEL_ROW, "round trips", counters.round_trips),
        Figure(MODEL_ROW, "MB fetched", counters.fetched_bytes / 1e6),
    ]
