"""Runs all checks that need no mount."""

from collections.abc import Callable, Iterator
from itertools import chain

from . import commands, names, reference, style
from .page import Page
from .program import Program
from .repository import Sources

# Released versions send their users to these paths, so the paths must lead somewhere.
KEPT_PAGES = {
    "docs/install.md": "installed systemd units name it",
    "docs/s3.md": "installed systemd units name it",
    "docs/recovery.md": "messages of released versions name it",
}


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
    for path, reason in KEPT_PAGES.items():
        if path not in pages:
            yield f"{path}: keep this page; {reason}"
    # The pages that have a check of their own.
    own_checks: dict[str, Callable[[Page], Iterator[str]]] = {
        commands.PATH: lambda page: commands.check(page, program),
        "docs/reference/semantics.md": lambda page: names.check_promises(page, sources),
        "docs/operate/troubleshooting.md": lambda page: names.check_messages(page, sources),
        "docs/internals/crates.md": lambda page: names.check_crates(page, sources),
        "docs/reference/configuration.md": lambda page: reference.check_configuration(
            page, pages, program, sources
        ),
    }
    for path, check in own_checks.items():
        if path in pages:
            yield from check(pages[path])
        else:
            yield f"{path}: the page is missing"
