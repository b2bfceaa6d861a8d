"""A synchronous callback can create tasks, and can also use libraries that reject a running loop."""

import sys

import pytest

from tests.support.client.program_checks import check_callbacks
from tests.support.suite.seeds import series


@pytest.mark.process
@pytest.mark.parametrize("mode", ["threads", "gevent"])
@pytest.mark.parametrize("seed", series(1, long=10))
def test_callbacks_can_mix_tasks_and_blocking_libraries(danube_node, seed, mode):
    check_callbacks(sys.executable, danube_node.endpoint, seed, mode)
