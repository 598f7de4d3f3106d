"""Bounded waits, and the two ways in which a step can fail."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

# Longer than two attempts of a server to add a replica, which have a minute each.
TIMEOUT_SECONDS = 150


class SoakError(Exception):
    """The run has failed."""


class NotYetError(SoakError):
    """A condition does not hold, but may hold later."""


def expect(condition: object, otherwise: object) -> None:
    if not condition:
        raise NotYetError(otherwise)


def retry(goal: str, attempt: Callable[[], T]) -> T:
    """Repeats an attempt while it raises NotYetError."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    pause = 0.1
    while True:
        try:
            return attempt()
        except NotYetError as error:
            if time.monotonic() > deadline:
                raise SoakError(f"waited {TIMEOUT_SECONDS} s for {goal}: {error}") from None
        time.sleep(pause)
        pause = min(pause * 1.3, 1)
