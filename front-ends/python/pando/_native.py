"""Gives a process a native module in which no other process has run threads.

A client's threads leave locks and wait queues in the module's global memory. After a fork these
point to threads that do not exist. So the child of such a process loads a copy of the module, with
global memory of its own. The transport through a mount has no such state, and needs no copy.
"""

import os
from types import ModuleType

from . import _pando

_module: ModuleType = _pando
# The process that has started a client in `_module`.
_used_by: int | None = None
# The package may be upgraded or removed before a child needs its copy.
_original: int | None = None


def _load_copy(original: int) -> ModuleType:
    from importlib.machinery import ExtensionFileLoader, ModuleSpec
    from importlib.util import module_from_spec

    # It stays open, because the dynamic loader knows a library by its path.
    copy = os.memfd_create("pando-module")
    copied, size = 0, os.fstat(original).st_size
    while copied < size and (count := os.sendfile(copy, original, copied, size - copied)):
        copied += count
    name, path = f"pando.copy{copy}._pando", f"/proc/self/fd/{copy}"
    loader = ExtensionFileLoader(name, path)
    module = module_from_spec(ModuleSpec(name, loader, origin=path))
    loader.exec_module(module)
    return module


def session_class() -> type[_pando.ClusterSession]:
    """The caller holds the lock of the links."""
    global _module, _used_by, _original  # noqa: PLW0603
    if _original is None:
        _original = os.open(_pando.__file__, os.O_RDONLY)
    if _used_by not in (None, os.getpid()):
        _module = _load_copy(_original)
    _used_by = os.getpid()
    result: type[_pando.ClusterSession] = _module.ClusterSession
    return result
