"""The former names of `harness.waiting`."""

from harness.waiting import WAIT_SECONDS, HarnessError, NotYetError, expect, retry

SoakError = HarnessError
TIMEOUT_SECONDS = WAIT_SECONDS

__all__ = ["NotYetError", "expect", "retry"]
