# mypy: disable-error-code="import-not-found, misc"
"""A checkpoint plug-in for Lightning, whose saves are whole or absent."""

import os
import posixpath
import uuid
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from fsspec.core import url_to_fs
from fsspec.implementations.local import LocalFileSystem

from ._connection import Connection, connect
from .fsspec import PandoFileSystem


def _base_classes() -> list[Any]:
    """Lightning has two names, and the Trainer of each accepts only its own plug-in class."""
    modules = ("lightning.fabric", "lightning_fabric")
    installed = [name for name in modules if find_spec(name.partition(".")[0])]
    if not installed:
        raise ModuleNotFoundError("pando.lightning needs Lightning; run: pip install lightning")
    return [import_module(f"{name}.plugins").TorchCheckpointIO for name in installed]


class PandoCheckpointIO(*_base_classes()):
    """Use it as `Trainer(plugins=[PandoCheckpointIO()])`.

    A path means the same as to Lightning, which also lists and checks these files itself. It is a
    path on a Pando mount, or a `pando://` URL. Loading and removing are Lightning's own.
    """

    def save_checkpoint(
        self, checkpoint: dict[str, Any], path: str | Path, storage_options: Any = None
    ) -> None:
        """Writes a hidden file, makes it durable, and renames it."""
        if storage_options is not None:
            raise TypeError("PandoCheckpointIO takes no storage_options; leave them out")
        fs, target = _locate(path)
        directory, name = posixpath.split(target)
        fs.makedirs(directory, exist_ok=True)
        prefix = f".{name}.saving-"
        _remove_unfinished(fs, directory, prefix)
        hidden = posixpath.join(directory, prefix + uuid.uuid4().hex)
        try:
            with fs._create_like(hidden, target) as file:
                torch.save(checkpoint, file)
                fs.sync(file)
            fs.rename(hidden, target)
        except BaseException:
            with suppress(OSError):
                fs.remove(hidden)
            raise
        fs.sync_directory(directory)


def _locate(path: str | Path) -> tuple[Connection, str]:
    """A connection, and the path below its root."""
    filesystem, stripped = url_to_fs(os.fspath(path))
    if isinstance(filesystem, PandoFileSystem):
        return filesystem.connection, stripped
    if not isinstance(filesystem, LocalFileSystem):
        raise ValueError(f"{path} is not in Pando; give a path on a mount, or a pando:// URL")
    # This refuses the empty mount point of a node that has not mounted.
    root = next(parent for parent in Path(stripped).parents if parent.exists())
    return connect(root), f"/{Path(stripped).relative_to(root)}"


def _remove_unfinished(fs: Connection, directory: str, prefix: str) -> None:
    """A save to the same path that still runs loses its file, and so fails at its rename."""
    for name, _ in fs.list_directory(directory):
        if name.startswith(prefix):
            with suppress(FileNotFoundError):
                fs.remove(posixpath.join(directory, name))
