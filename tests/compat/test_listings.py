"""The comparison of listings passes additions at the end, and fails every other change."""

import unittest

from compat import listing_forms, listings

TABLE = """snapshot  made                  age
one       2026-12-26T15:56:20Z  0 s ago
"""
RECORD = "health  ok\ninodes  26\nshards  1\n"


def table(found):
    return listings.differences("snapshot list mnt/p", TABLE, found)


class Tables(unittest.TestCase):
    def test_other_numbers_and_widths_pass(self):
        self.assertEqual(table("snapshot  made  age\none  2031-01-02T03:04:05Z  12 s ago\n"), [])

    def test_column_at_the_end_passes(self):
        self.assertEqual(table(TABLE.replace("\n", "  owner\n")), [])

    def test_each_other_change_fails(self):
        changed = {
            "removed": "snapshot  made\none  2026-12-26T15:56:20Z\n",
            "renamed": TABLE.replace("made", "created"),
            "moved": "snapshot  age  made\none  0 s ago  2026-12-26T15:56:20Z\n",
            "inserted": TABLE.replace("snapshot", "snapshot  id").replace("one", "one  7"),
            "first line": f"1 snapshot\n{TABLE}",
            "last line": f"{TABLE}1 snapshot\n",
            "form of an age": TABLE.replace("0 s ago", "0s"),
            "form of a time": TABLE.replace("T15:56:20Z", " 15:56:20"),
            "longer last cell": TABLE.replace("ago", "ago (kept)"),
            "path for a name": TABLE.replace("one", "p/.snap/one"),
            "empty": "",
        }
        for change, text in changed.items():
            with self.subTest(change):
                self.assertTrue(table(text))

    def test_ids_differ_only_in_their_length(self):
        self.assertFalse(list(listing_forms.differences("a1" * 16, "2b" * 16)))
        self.assertTrue(list(listing_forms.differences("a1" * 16, "2b" * 8)))

    def test_csv_gains_columns_only_at_the_end(self):
        self.assertFalse(listings.differences("query --csv", "a,b\n1,2\n", "a,b,c\n3,4,5\n"))
        self.assertTrue(listings.differences("query --csv", "a,b\n1,2\n", "a,c,b\n3,4,5\n"))


class NamedLines(unittest.TestCase):
    def test_later_line_passes(self):
        found = RECORD.replace("inodes", "tenants  2\ninodes")
        self.assertEqual(listings.differences("status", RECORD, found), [])

    def test_first_removed_moved_and_changed_lines_fail(self):
        for found in (
            f"tenants  2\n{RECORD}",
            "health  ok\nshards  1\n",
            "health  ok\nshards  1\ninodes  26\n",
            RECORD.replace("26", "26 k"),
        ):
            with self.subTest(found):
                self.assertTrue(listings.differences("status", RECORD, found))


class JsonKeys(unittest.TestCase):
    def test_new_key_and_type_for_a_null_pass(self):
        self.assertFalse(listings.differences("du --json", ".a\n", ".a number\n.b string\n"))

    def test_lost_key_and_other_type_fail(self):
        self.assertTrue(listings.differences("du --json", ".a number\n", ".b number\n"))
        self.assertTrue(listings.differences("du --json", ".a number\n", ".a string\n"))


class File(unittest.TestCase):
    def test_outputs_are_loaded_as_dumped(self):
        outputs = {"snapshot list": TABLE, "empty": "", "status": RECORD}
        self.assertEqual(listing_forms.load(listing_forms.dump(outputs)), outputs)
