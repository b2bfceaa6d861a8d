"""A pytest plugin: with CI=true, a skipped test fails unless its reason is on the allow-list.

A reason belongs on the list only if no installation step can remove it, as with a capability that the kernel or a
sandbox withholds. For a missing program, extend `.ci/run` instead.
"""

import os

import pytest

NO_CGROUPS = "this user may not create cgroups with limits"
NO_IPV6 = "the host has no IPv6 loopback address"
NO_MOUNT = "this user may not mount file systems"
NO_NAMESPACES = "this user may not create namespaces"
NO_TRACING = "this user may not trace processes"
PRIVATE_CHECKOUT = "other users cannot read this checkout or its Python"
ALLOWED = {NO_CGROUPS, NO_IPV6, NO_MOUNT, NO_NAMESPACES, NO_TRACING, PRIVATE_CHECKOUT}


def _enforce(report):
    if os.environ.get("CI") == "true" and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if reason not in ALLOWED:
            report.outcome, report.longrepr = "failed", f"CI does not allow this skip: {reason}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _enforce((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return _enforce((yield))
