"""The comparisons of stored trees and settings name what has changed."""

import unittest

from compat import manifest
from compat.records import settings

QUOTAS = {"quotas": [{"directory": "/a", "bytes": {"hard": 5}}]}
TREE = {"a": {"size": 1}}


class Settings(unittest.TestCase):
    def differences(self, *quotas):
        return list(settings.differences(QUOTAS, {"quotas": list(quotas)}))

    def test_new_key_passes(self):
        self.assertEqual(self.differences({"directory": "/a", "bytes": {"hard": 5, "new": 1}}), [])

    def test_other_value_is_named(self):
        found = self.differences({"directory": "/a", "bytes": {"hard": None}})
        self.assertEqual(found, [".quotas[0].bytes.hard is None instead of 5"])

    def test_lost_key_and_lost_or_added_row_fail(self):
        self.assertTrue(self.differences({"directory": "/a"}))
        self.assertTrue(self.differences())
        self.assertTrue(self.differences(*QUOTAS["quotas"] * 2))


class Trees(unittest.TestCase):
    def test_attribute_that_was_not_recorded_passes(self):
        self.assertEqual(manifest.differences(TREE, {"a": {"size": 1, "inode": 2}}), {})

    def test_lost_added_and_changed_names_fail(self):
        self.assertEqual(manifest.differences(TREE, {"b": {"size": 1}}).keys(), {"a", "b"})
        self.assertEqual(manifest.differences(TREE, {"a": {"size": 2}}).keys(), {"a"})
