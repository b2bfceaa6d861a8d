"""A short run of `scripts/fuzz` against the ports of a real node, with and without authentication."""

import pytest

from danube_raft.client.core.keyring import KEY_FILE_ENV_VAR
from tests.fuzz.__main__ import main
from tests.fuzz.inputs import Inputs, Learnt


@pytest.mark.process
@pytest.mark.parametrize("keys", [(), ("--keys",)], ids=["open", "keys"])
def test_a_node_stands_a_short_attack(keys, monkeypatch):
    # The command sets it for its own process.
    monkeypatch.setenv(KEY_FILE_ENV_VAR, "")
    kinds = [f"--only={kind}" for kind in ("request", "extreme", "claimed", "nested", "message", "handshake")]
    assert main(["--nodes=1", "--minutes=0.05", "--seed=1", *keys, *kinds]) == 0


@pytest.mark.parametrize(("prefix", "is_spared"), [("/", False), ("/b", False), ("/r", False), ("/fuzz", True)])
def test_the_fuzzer_does_not_delete_the_keys_of_ordinary_clients(prefix, is_spared):
    assert Inputs(1, Learnt(), tame=True)._spares("delete_prefix", (prefix,)) == is_spared
