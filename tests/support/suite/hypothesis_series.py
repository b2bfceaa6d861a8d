"""The settings of every Hypothesis test. They are not in `conftest.py`, because importing Hypothesis is slow."""

import os

from hypothesis import HealthCheck, Phase, settings
from hypothesis.internal.conjecture import providers
from hypothesis.internal.entropy import deterministic_PRNG

from tests.support.suite.seeds import is_long_run

# Hypothesis would parse every imported module for constants. That takes seconds, and the examples of a test would
# depend on which other tests were collected.
if not is_long_run():
    providers._get_local_constants = providers.Constants

# The first use registers Hypothesis's generator, and warns unless the garbage collector finds a reference to it. That
# must happen before `conftest.py` freezes the heap, which hides the reference on Python 3.14.
with deterministic_PRNG():
    pass


def examples(short, *, long, **options):
    """Settings for `short` examples, or `long` with `--seeds`.

    Every run uses the same examples, and no deadline, because the machine may be busy.
    """
    # `scripts/mutants` needs only the failure, not its smallest example.
    if os.environ.get("SKIP_SHRINKING"):
        options["phases"] = (Phase.explicit, Phase.generate)
    defaults = {"deadline": None, "derandomize": True, "suppress_health_check": [HealthCheck.too_slow]}
    return settings(max_examples=long if is_long_run() else short, database=None, **defaults | options)
