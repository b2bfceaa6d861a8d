"""An option that takes a list never drops one of its occurrences silently."""

import pytest

from tests.support.client.fake_node import FakeNode


def test_last_endpoints_flag_wins_with_a_warning(run, node):
    with FakeNode() as other:
        options = ("--endpoints", node.endpoint, "--endpoints", other.endpoint)
        for arguments in (("node", "status", *options), (*options, "node", "status")):
            result = run("-o", "json", *arguments)
            assert [status["endpoint"] for status in result.json] == [other.endpoint]
            assert "--endpoints was given more than once" in result.err


def test_repeated_equal_value_causes_no_warning(run, node):
    result = run("node", "status", "--endpoints", node.endpoint, "--endpoints", node.endpoint)
    assert result.code == 0
    assert "more than once" not in result.err


def test_last_from_etcd_flag_wins_with_a_warning(run_fake, monkeypatch):
    calls = []
    monkeypatch.setattr(
        "danube_raft_cli.migrate.live_import.import_from_etcd", lambda _, addresses, __: calls.append(addresses) or 0
    )
    result = run_fake("import", "--from-etcd", "127.0.0.1:1", "--from-etcd", "127.0.0.1:2")
    assert calls == ["127.0.0.1:2"]
    assert "--from-etcd was given more than once" in result.err


def test_last_recipients_file_wins_with_a_warning(run_live, tmp_path):
    pyrage = pytest.importorskip("pyrage")
    identities = [pyrage.x25519.Identity.generate() for _ in range(2)]
    options = []
    for number, identity in enumerate(identities):
        (tmp_path / str(number)).write_text(str(identity.to_public()))
        options += ["--recipients-file", str(tmp_path / str(number))]
    result = run_live("snapshot", "save", str(tmp_path / "backup.age"), *options)
    assert result.code == 0
    assert "--recipients-file was given more than once" in result.err

    backup = (tmp_path / "backup.age").read_bytes()
    assert pyrage.decrypt(backup, identities[1:])
    with pytest.raises(pyrage.DecryptError):
        pyrage.decrypt(backup, identities[:1])


def test_last_listen_flag_wins_with_a_warning(run, started_configs):
    result = run("node", "start", "--raft-listen", "127.0.0.1:1", "--raft-listen", "127.0.0.1:2")
    assert started_configs[0].raft_listen == "127.0.0.1:2"
    assert "--raft-listen was given more than once" in result.err
