"""A short run of `scripts/fuzz` against the ports of a real node, with and without authentication."""

import pytest

from danube_raft.client.core.keyring import KEY_FILE_ENV_VAR
from tests.fuzz.__main__ import main
from tests.fuzz.inputs import ClusterInfo, InputGenerator


@pytest.mark.process
@pytest.mark.parametrize("keys", [(), ("--keys",)], ids=["without cluster key", "with cluster key"])
def test_real_node_survives_a_short_fuzz_run(keys, monkeypatch):
    # `main` sets this environment variable. Registering it here restores it after the test.
    monkeypatch.setenv(KEY_FILE_ENV_VAR, "")
    kinds = [f"--only={kind}" for kind in ("request", "extreme", "claimed", "nested", "message", "handshake")]
    assert main(["--nodes=1", "--minutes=0.05", "--seed=1", *keys, *kinds]) == 0


@pytest.mark.parametrize(("prefix", "is_allowed"), [("/", False), ("/b", False), ("/r", False), ("/fuzz", True)])
def test_fuzzer_avoids_the_keys_of_ordinary_clients(prefix, is_allowed):
    assert (
        InputGenerator(1, ClusterInfo(), is_nondisruptive=True)._avoids_protected_keys("delete_prefix", (prefix,))
        == is_allowed
    )
