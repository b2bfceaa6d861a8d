"""`--rewrite` writes the core's actual output into the scripts, for review with `git diff`."""

import pytest


def pytest_addoption(parser):
    parser.addoption("--rewrite", action="store_true", help="write the actual output into tests/raft/scripts")


@pytest.fixture
def rewrite(request):
    return bool(request.config.getoption("--rewrite", default=False))
