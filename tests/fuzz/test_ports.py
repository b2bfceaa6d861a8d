"""A short run of `scripts/fuzz` against the ports of a real node, with and without authentication."""

import pytest

from danube_raft.client.core.keyring import FILE_VARIABLE
from tests.fuzz.__main__ import main


@pytest.mark.process
@pytest.mark.parametrize("keys", [(), ("--keys",)], ids=["open", "keys"])
def test_a_node_stands_a_short_attack(keys, monkeypatch):
    # The command sets it for its own process.
    monkeypatch.setenv(FILE_VARIABLE, "")
    kinds = [f"--only={kind}" for kind in ("request", "extreme", "claimed", "nested", "message", "handshake")]
    assert main(["--nodes=1", "--minutes=0.05", "--seed=1", *keys, *kinds]) == 0
