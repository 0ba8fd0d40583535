"""A pytest plugin that turns unexpected skips into failures.

`.ci/run` and `make test-all` enable it with ``TESTS_FAIL_ON_SKIP=1``.
"""

import os

import pytest

# The skips that CI accepts: the start of a test id, and why the test cannot run there.
ALLOWED_SKIPS: dict[str, str] = {}


def fail_if_unlisted(report):
    if report.skipped and os.environ.get("TESTS_FAIL_ON_SKIP") and not report.nodeid.startswith(tuple(ALLOWED_SKIPS)):
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else "Expected failure"
        report.outcome = "failed"
        report.longrepr = f"{reason}\nInstall what the test needs for its stage, or list it in tests/support/skips.py."
        vars(report).pop("wasxfail", None)
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return fail_if_unlisted((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return fail_if_unlisted((yield))
