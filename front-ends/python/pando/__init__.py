"""Pando for training code: batches of small files, and bytes straight into your buffers.

    fs = pando.connect()               # through the mount of this node
    fs = pando.connect("meta-1:7420")  # without a mount
    images = fs.read_many(["/train/a.jpg", "/train/b.jpg"])

`pando.torch` has datasets, `pando.dcp` a writer and a reader for PyTorch's distributed checkpoints,
`pando.lightning` a checkpoint plug-in, and `pando.fsspec` serves `pando://` URLs. Each imports its
library only when it is imported itself.
"""

from ._connection import Connection, connect
from ._pando import VERSION as __version__  # noqa: N811
from ._types import Stat

__all__ = ["Connection", "Stat", "__version__", "connect"]
