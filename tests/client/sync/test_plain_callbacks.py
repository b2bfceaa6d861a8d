"""A plain callback of the synchronous client sees no event loop, so it can use libraries that reject one."""

import sys

import pytest

from tests.support.client.program_checks import check_callbacks
from tests.support.suite.seeds import series


@pytest.mark.process
@pytest.mark.parametrize("mode", ["threads", "gevent"])
@pytest.mark.parametrize("seed", series(1, long=10))
def test_callbacks_can_use_django_and_their_own_loops(danube_node, seed, mode):
    check_callbacks(sys.executable, danube_node.endpoint, seed, mode)
