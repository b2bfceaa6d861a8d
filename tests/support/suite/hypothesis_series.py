"""The settings of every Hypothesis test. They are not in `conftest.py`, because importing Hypothesis is slow."""

import os

from hypothesis import HealthCheck, Phase, core, settings
from hypothesis.internal.conjecture import providers
from hypothesis.internal.entropy import deterministic_PRNG

from tests.support.suite.seeds import is_long_run, is_sample, series

# Hypothesis would parse every imported module for constants. That takes seconds, and the examples of a test would
# depend on which other tests were collected.
if is_sample() or not is_long_run():
    providers._get_local_constants = providers.Constants

# This is what `--hypothesis-seed` sets. That option belongs to a plugin which would import Hypothesis in every run.
if is_long_run():
    core.global_force_seed = series(1, long=1)[0]

# The first use registers Hypothesis's generator, and warns unless the garbage collector finds a reference to it. That
# must happen before `conftest.py` freezes the heap, which hides the reference on Python 3.14.
with deterministic_PRNG():
    pass


def examples(short, *, long, **options):
    """Settings for `short` examples, or `long` with `--seeds`, whose first seed selects them. A sample has `short`.

    Without `--seeds`, every run uses the same examples. There is no deadline, because the machine may be busy.
    """
    # `scripts/mutants` needs only the failure, not its smallest example.
    if os.environ.get("SKIP_SHRINKING"):
        options["phases"] = (Phase.explicit, Phase.generate)
    defaults = {"deadline": None, "derandomize": not is_long_run(), "suppress_health_check": [HealthCheck.too_slow]}
    count = long if is_long_run() and not is_sample() else short
    return settings(max_examples=count, database=None, **defaults | options)
