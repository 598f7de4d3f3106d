"""The comparison of the Python API passes additions, and fails changes that break a caller."""

import tempfile
import unittest
from pathlib import Path

from compat import python_api

INIT = 'from ._inner import Stat, connect\n__all__ = ["Stat", "connect"]\n'
INNER = """
LIMIT = 8
def connect(target, mode="r", *, limit=LIMIT): ...
def unexported(): ...
class Stat(NamedTuple):
    size: int
    uid: int
    @property
    def mtime(self): ...
    def is_file(self): ...
    def _hidden(self): ...
"""


def read(inner, init=INIT):
    with tempfile.TemporaryDirectory() as folder:
        package = Path(folder, "pando")
        package.mkdir()
        (package / "__init__.py").write_text(init)
        (package / "_inner.py").write_text(inner)
        return python_api.load(python_api.dump(python_api.read(package)))


class Differences(unittest.TestCase):
    def differences(self, old, new):
        self.assertIn(old, INNER)
        return list(python_api.differences(read(INNER), read(INNER.replace(old, new))))

    def test_additions_and_private_changes_pass(self):
        for old, new in (
            ('mode="r",', 'mode="r", retry=1,'),
            ("*, limit", "*, tls=None, limit"),
            ("(target,", "(target=None,"),
            ("*, limit", "limit"),
            ("LIMIT", "BYTES_MAX"),
            ("uid: int", "uid: int\n    gid: int"),
            ("def _hidden", "def is_dir"),
            ("unexported", "other"),
        ):
            with self.subTest(new):
                self.assertEqual(self.differences(old, new), [])

    def test_changes_that_break_a_caller_fail(self):
        for old, new in (
            ("def connect", "def open"),
            ("target", "address"),
            ("target,", "target, /,"),
            ("target,", "target, retry=1,"),
            ('mode="r", *,', '*, mode="r",'),
            ('mode="r"', 'mode="w"'),
            ('mode="r"', "mode"),
            ("*, limit", "*, tls, limit"),
            (", *, limit=LIMIT", ""),
            ("LIMIT = 8", "LIMIT = 9"),
            ("size: int", "inode: int\n    size: int"),
            ("    uid: int\n", ""),
            ("    @property\n", ""),
            ("is_file", "isfile"),
            ("(NamedTuple)", ""),
        ):
            with self.subTest(old=old, new=new):
                self.assertTrue(self.differences(old, new))

    def test_name_that_is_no_longer_exported_fails(self):
        found = read(INNER, INIT.replace(', "connect"', ""))
        gone = list(python_api.differences(read(INNER), found))
        self.assertEqual(gone, ["pando.connect is gone"])
