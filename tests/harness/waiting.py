"""Bounded waits, and the two ways in which a step can fail."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

# Longer than two attempts of a server to add a replica, which have a minute each.
WAIT_SECONDS = 150
# The pause between attempts grows, so a short wait ends promptly and a long one costs little CPU.
PAUSE_SECONDS_MIN = 0.02
PAUSE_SECONDS_MAX = 0.25
PAUSE_GROWTH = 1.25


class HarnessError(AssertionError):
    """The test or the run has failed."""


class NotYetError(HarnessError):
    """A condition does not hold, but may hold later."""


def expect(condition: object, otherwise: object) -> None:
    if not condition:
        raise NotYetError(otherwise)


def retry(goal: str, attempt: Callable[[], T], seconds: float = WAIT_SECONDS) -> T:
    """Repeats an attempt while it raises NotYetError."""
    deadline = time.monotonic() + seconds
    pause = PAUSE_SECONDS_MIN
    while True:
        try:
            return attempt()
        except NotYetError as error:
            if time.monotonic() > deadline:
                raise HarnessError(f"waited {seconds} s for {goal}: {error}") from None
        time.sleep(pause)
        pause = min(pause * PAUSE_GROWTH, PAUSE_SECONDS_MAX)


def wait_until(goal: str, holds: Callable[[], object], seconds: float = WAIT_SECONDS) -> None:
    retry(goal, lambda: expect(holds(), "it has not happened"), seconds)
