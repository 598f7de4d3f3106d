# mypy: disable-error-code="import-not-found, untyped-decorator"
"""The pytest plugin of all suites: a missing precondition is a skip, and in CI a failure."""

import os
from collections.abc import Generator

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--skip-all", metavar="REASON", help="report each test as skipped")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if reason := config.getoption("--skip-all"):
        for item in items:
            item.add_marker(pytest.mark.skip(reason=reason))


def _fail_skip_in_ci(report: pytest.TestReport | pytest.CollectReport) -> None:
    # pytest also reports an expected failure as skipped.
    if os.environ.get("CI") and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[-1] if isinstance(report.longrepr, tuple) else report.longrepr
        report.outcome = "failed"
        report.longrepr = f"no test may be skipped in CI. {reason}"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_skip_in_ci(report)
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _fail_skip_in_ci(report)
    return report
