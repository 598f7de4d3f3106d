"""Checks the form of one page: its size, its blocks, and that it tells no history."""

import re
from collections.abc import Iterator

from .page import BLOCK, Page

README_LINES_MAX = 90
PAGE_LINES_MAX = 150
COLUMNS_MAX = 100
LANGUAGES = ("sh", "toml", "fstab", "rust", "python", "text")
DIARY = re.compile(
    r"\b(20\d\d-\d\d-\d\d|(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)\w* 20\d\d|now|today"
    r"|no longer|any ?more|was found|formerly|previously|currently|issue #?\d+)\b",
    re.IGNORECASE,
)


def check(page: Page) -> Iterator[str]:
    # The changelog grows with each version, so the limit applies to one version.
    parts = page.text.split("\n## ") if page.path == "CHANGELOG.md" else [page.text]
    limit = README_LINES_MAX if page.path == "README.md" else PAGE_LINES_MAX
    if (length := max(len(part.splitlines()) for part in parts)) > limit:
        yield f"{length} lines, {limit} at most; shorten or split it"
    for number, line in enumerate(page.text.splitlines(), 1):
        if len(line) > COLUMNS_MAX:
            yield f"line {number} has {len(line)} columns, {COLUMNS_MAX} at most"
    for word in DIARY.findall(" ".join(re.sub(r"`[^`]+`", "", page.prose).split())):
        yield f"'{word}' tells history; say what is true"
    # A block in any other form would escape the checks of examples.
    unknown = any(block["language"] not in LANGUAGES for block in BLOCK.finditer(page.text))
    if unknown or "```" in page.prose or "\n\n    " in page.prose:
        yield f"fence each block in column 1, as one of: {', '.join(LANGUAGES)}"
    if re.search(r"^<!--", page.prose, re.MULTILINE):
        yield "a comment must be `setup: COMMAND`, or `not run: REASON` or `save as: FILE`"
