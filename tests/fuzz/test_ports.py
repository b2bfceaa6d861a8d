"""A short run of `scripts/fuzz` against the ports of a real node, with and without authentication."""

import re

import pytest

from danube_raft.client.core.keyring import KEY_FILE_ENV_VAR
from tests.fuzz import run
from tests.fuzz.__main__ import main
from tests.fuzz.inputs import ClusterInfo, InputGenerator


@pytest.mark.process
@pytest.mark.parametrize("keys", [(), ("--keys",)], ids=["without cluster key", "with cluster key"])
def test_real_node_survives_a_short_fuzz_run(keys, monkeypatch, capsys):
    # `main` sets this environment variable. Registering it here restores it after the test.
    monkeypatch.setenv(KEY_FILE_ENV_VAR, "")
    kinds = ("request", "extreme", "claimed", "nested", "message", "handshake")
    assert main(["--nodes=1", "--minutes=0.05", "--seed=1", *keys, *(f"--only={kind}" for kind in kinds)]) == 0
    assert set(re.findall(r"^  sent +\d+ (\w+)$", capsys.readouterr().out, re.MULTILINE)) == set(kinds)


@pytest.mark.process
def test_run_fails_if_fuzzer_has_not_sent_every_kind(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(run, "START_TIMEOUT_S", 0)
    monkeypatch.setattr(run, "STORED_KEYS", 1)
    assert main(["--nodes=1", "--minutes=0.02", "--seed=1", "--per-second=1"]) == 1
    assert "FAILED: the fuzzer did not send every kind of input" in capsys.readouterr().out


@pytest.mark.parametrize(("prefix", "is_allowed"), [("/", False), ("/b", False), ("/r", False), ("/fuzz", True)])
def test_fuzzer_avoids_the_keys_of_ordinary_clients(prefix, is_allowed):
    assert (
        InputGenerator(1, ClusterInfo(), is_nondisruptive=True)._avoids_protected_keys("delete_prefix", (prefix,))
        == is_allowed
    )
