"""Measures work as the number of executed Python lines, which is independent of the machine's speed and load."""

import sys
from pathlib import Path

from tests.support.suite.paused_collector import paused_collector

TESTS = str(Path(__file__).parents[2])


@paused_collector()
def count_executed_lines(action):
    """Call `action`, and return how many lines it has run outside of the tests.

    Each iteration of a loop or comprehension counts.
    """
    count = 0

    def trace(frame, event, argument):
        nonlocal count
        if frame.f_code.co_filename.startswith(TESTS):
            return None
        count += event == "line"
        return trace

    previous_tracer = sys.gettrace()
    sys.settrace(trace)
    try:
        action()
    finally:
        sys.settrace(previous_tracer)
    return count
