"""`scripts/bench soak` gets through a life, and its verdict follows the limits."""

import pytest

from tests.benchmarks import soak
from tests.benchmarks.build import ROOT
from tests.benchmarks.scenarios import Measurement
from tests.benchmarks.systems import DANUBE, ETCD, Scale, Selection
from tests.support.suite.optional_tools import require_tool

NEW = {soak.START: 1.2, soak.MEMORY: 100, soak.DESCRIPTORS: 150, soak.DISK: 40, soak.LATENCY: 2}


def list_misses(old):
    measurements = soak.compare(DANUBE, old, NEW)
    return [name for name, each in zip(soak.LIMITS, measurements, strict=True) if not each.meets_target]


def test_start_may_take_twice_as_long_plus_one_second():
    assert list_misses(NEW | {soak.START: 3.39}) == []
    assert list_misses(NEW | {soak.START: 3.41}) == [soak.START]


@pytest.mark.parametrize("name", NEW)
def test_each_grown_figure_misses_its_limit(name):
    assert list_misses(NEW | {name: 10 * NEW[name]}) == [name]


@pytest.mark.slow
@pytest.mark.needs_tools
@pytest.mark.parametrize("stores", [[DANUBE], pytest.param([DANUBE, ETCD], marks=pytest.mark.nightly)], ids="+".join)
def test_life_of_one_round_reports_every_figure(stores, tmp_path, monkeypatch):
    require_tool("go")
    monkeypatch.setattr(soak, "ROUND_WORK", soak.NEW_CLUSTER_WORK._replace(renewals=100))
    selection = Selection(ROOT, rounds=1, rows=None, shapes=None, alone=ETCD not in stores)
    results = soak.soak(tmp_path, Scale(1 / soak.ROUNDS), selection)
    measurements = [result for result in results if isinstance(result, Measurement)]
    for store in stores:
        failures, *figures = (each for each in measurements if each.label.startswith(store))
        assert failures.value == 0
        assert [figure.value > 0 for figure in figures] == [True] * len(soak.LIMITS)
        assert all((figure.target is None) == (store == ETCD) for figure in figures)
