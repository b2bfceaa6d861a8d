"""A synchronous callback can create tasks, and can also use libraries that reject a running loop."""

import sys

import pytest

from tests.support.client.program_checks import DIRECTORY, check_callbacks
from tests.support.compatibility.release import RELEASES, load_release
from tests.support.nodes.real_node import run_command
from tests.support.suite.seeds import series


@pytest.mark.process
@pytest.mark.parametrize("mode", ["threads", "gevent"])
@pytest.mark.parametrize("seed", series(1, long=10))
def test_callbacks_can_mix_tasks_and_blocking_libraries(danube_node, seed, mode):
    check_callbacks(sys.executable, danube_node.endpoint, seed, mode)


@pytest.mark.process
@pytest.mark.nightly
@pytest.mark.parametrize("version", list(RELEASES)[1:])
def test_idioms_on_each_release(danube_node, version):
    """Shows which releases each idiom serves. The test above requires all idioms of this checkout."""
    variables = [f"{name}={value}" for name, value in load_release(version).variables.items()]
    process = run_command(
        "env", *variables, sys.executable, DIRECTORY / "callback_program.py", danube_node.endpoint, "1"
    )
    outcomes = dict(line.split(": ", 1) for line in process.stdout.splitlines())
    minor = int(version.split(".")[1])
    expected = {
        "create_task": minor != 6,
        "get_running_loop in a block": minor != 6,
        "Django": minor >= 6,
        "async_to_sync": minor >= 6,
        "get or create a loop": minor >= 6,
        "except Exception": minor == 6 or minor > 7,
        "except Exception, gather": minor == 6 or minor > 8,
        "except Exception, create_task": minor == 6 or minor > 8,
        "async def": minor > 7,
    }
    assert {name: outcomes[name] == "ok" for name in expected} == expected, process.stdout
