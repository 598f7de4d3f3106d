"""Damages the real manual in memory, in each way that a check must find. Needs root."""

import os
import unittest

from . import checks, examples, names, repository
from .page import Page
from .program import Program

PAGES, SOURCES = repository.read()
PROGRAM = Program(os.path.abspath(os.environ["PANDO_BIN"]))

# The text of a README, and a part of the finding.
WRONG_TEXTS = [
    ("x" * 101, "101 columns"),
    ("Since 2031-04-05.", "tells history"),
    ("It no\nlonger waits.", "tells history"),
    ("    pando status", "fence each block"),
    ("```bash\npando status\n```", "fence each block"),
    ("<!-- not run: -->\n```sh\ntrue\n```", "a comment must be"),
    ("[x](docs/absent.md)", "is broken"),
    ("[x](docs/use/mount.md#absent)", "no heading #absent"),
    ("`lib/engine/src/absent.rs`", "no path"),
    ("`tests/absent/`", "no path"),
    ("`PANDO_ABSENT`", "has no PANDO_ABSENT"),
    ("`absent_test_name`", "has no absent_test_name"),
    ("`./dev absent`", "no command absent"),
    ("`pando absent`", "no verb"),
    ("`pando node absent`", "no verb"),
    ("`status --daemon`", "no flag --daemon"),
    ("`--absent`", "no verb has the flag"),
    ("<!-- not run: why -->\n```sh\nx=$(pando gc \\\n --wait)\n```", "no flag --wait"),
    ("```toml\nabsent = 1\n```", "no key absent"),
    ("`absent = true`", "no key absent"),
    ("```fstab\nmeta-1:7420 /mnt fuse.pando ro,absent 0 0\n```", "`absent`"),
    ("`pando.absent`", "no attribute"),
]

# A page below docs/, a text in it, its replacement, and a part of the finding.
REPLACEMENTS = [
    ("reference/verbs", "`pando trash end DIR`", "", "add trash end"),
    ("reference/flags", "`--force`", "`--wait`", "add umount --force"),
    ("reference/flags", "| `top` |", "| `top`, `gc` |", "has no gc --interval"),
    ("reference/flags", "PANDO_RACK", "PANDO_ZONE", "add up --rack PANDO_RACK"),
    ("reference/flags", "(16G)", "(8G)", "is 16G"),
    ("reference/flags", "`--json`", "", "add --json"),
    ("reference/environment", "`PANDO_LOG`", "", "add PANDO_LOG"),
    ("reference/mount-options", "`sync_names`", "", "add sync_names"),
    ("reference/mount-options", "`lazytime`", "`absent`", "`absent`"),
    ("reference/mount-options", "`pando.created`", "", "add pando.created"),
    ("configuration", "`trim_rate`", "", "add trim_rate"),
    ("configuration", "`trim_rate`", "`absent`", "has no absent"),
    ("semantics", "Test: ", "", "names no test"),
    ("semantics", "## Promises", "## Hopes", "names no test"),
    ("semantics", "Test: ", "Test: `main`, ", "no test main"),
    ("errors", '- "', '- "absent ', "no message"),
    ("internals/crates", "| `raft` |", "| |", "the crate raft"),
]


class Checks(unittest.TestCase):
    def test_wrong_text_is_found(self) -> None:
        for text, expected in WRONG_TEXTS:
            with self.subTest(text):
                page = Page("README.md", f"# Pando\n\n{text}\n")
                (finding,) = checks.of_page(page, PAGES, PROGRAM, SOURCES)
                self.assertIn(expected, finding)

    def test_incomplete_or_wrong_reference_is_found(self) -> None:
        for name, old, new, expected in REPLACEMENTS:
            with self.subTest(expected):
                path = f"docs/{name}.md"
                page = Page(path, PAGES[path].text.replace(old, new, 1))
                findings = checks.of_page(page, PAGES, PROGRAM, SOURCES)
                findings += checks.of_manual(PAGES | {path: page}, PROGRAM, SOURCES)
                self.assertIn(expected, "\n".join(findings))

    def test_page_that_only_links_to_itself_is_unreachable(self) -> None:
        (finding,) = names.check_reachable(PAGES | {"a.md": Page("a.md", "[a](a.md)")})
        self.assertIn("a.md: no chain", finding)

    def test_missing_page_in_a_comment_is_found(self) -> None:
        sources = repository.Sources(SOURCES.paths, {"a.rs": "// docs/use/mount.md, docs/absent.md"})
        (finding,) = names.check_pages_in_sources(sources)
        self.assertIn("no page docs/absent.md", finding)

    def test_failing_command_in_a_pipe_fails_its_page_unless_marked(self) -> None:
        block = "```sh\npando umount /mnt | cat\ntrue\n```\n"
        (finding,) = examples.run(Page("a.md", block), PROGRAM.path)
        self.assertIn("\npando: ", finding)
        marked = Page("a.md", f"<!-- setup: true -->\n<!-- not run: why -->\n{block}")
        self.assertEqual(examples.run(marked, PROGRAM.path), [])
