"""The pytest plugin that fails a skipped test or module, so that a missing tool cannot pass a check."""

import pytest


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _reject_skip((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return _reject_skip((yield))


def _reject_skip(report):
    if report.skipped and not hasattr(report, "wasxfail"):
        report.outcome, report.longrepr = "failed", f"{report.longrepr[-1]}, and CI=true does not allow a skip"
    return report
