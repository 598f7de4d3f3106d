"""Runs all checks that need no mount."""

from collections.abc import Iterator
from itertools import chain

from . import names, reference, style
from .page import Page
from .program import Program
from .repository import Sources


def of_page(page: Page, pages: dict[str, Page], program: Program, sources: Sources) -> list[str]:
    findings = chain(
        style.check(page),
        names.check_links(page, pages, sources),
        names.check_code(page, sources),
        reference.check_commands(page, program, sources),
        reference.check_settings(page, program, sources),
    )
    return [f"{page.path}: {finding}" for finding in findings]


def of_manual(pages: dict[str, Page], program: Program, sources: Sources) -> Iterator[str]:
    yield from names.check_reachable(pages)
    yield from names.check_pages_in_sources(sources)
    yield from names.check_promises(pages["docs/reference/semantics.md"], sources)
    yield from names.check_messages(pages["docs/operate/troubleshooting.md"], sources)
    yield from names.check_crates(pages["docs/internals/crates.md"], sources)
    yield from reference.check_complete(pages, program, sources)
