"""Services and collaborators work in any order."""

import random

import pytest

from danube_raft.node.consensus.handler import Consensus
from danube_raft.node.kv_server.handler import KvServer
from tests.simulator.settings import Options
from tests.simulator.simulation import Simulation
from tests.support.suite.seeds import series


@pytest.mark.nightly
@pytest.mark.parametrize("seed", series(1, long=5))
def test_cluster_passes_all_checks_with_shuffled_hooks(seed, monkeypatch):
    rng = random.Random(seed)

    def shuffle(handler_class, name):
        create = getattr(handler_class, f"_create{name}")

        def create_shuffled(handler, *arguments):
            create(handler, *arguments)
            parts = getattr(handler, name)
            setattr(handler, name, tuple(rng.sample(parts, len(parts))))

        monkeypatch.setattr(handler_class, f"_create{name}", create_shuffled)

    shuffle(Consensus, "_collaborators")
    shuffle(KvServer, "_services")
    Simulation(Options(seed, 3, 6.0)).run()
