"""An option that takes a list never drops one of its occurrences silently."""

import pytest

from danube_raft_cli.options import merge_endpoints
from tests.support.client.fake_node import FakeNode


@pytest.mark.parametrize(
    ("occurrences", "expected"),
    [
        (None, None),
        ([""], ""),
        (["a:1,b:1", "", "c:1, a:1"], "a:1,b:1,c:1"),
        (["a:1", "unix:/x,y"], "unix:/x,y"),
        (["unix:/x", "a:1"], "a:1"),
    ],
)
def test_merge_endpoints(occurrences, expected):
    assert merge_endpoints(occurrences) == expected


def test_repeated_endpoints_are_merged_within_one_level(run, node):
    def queried(*arguments):
        return [status["endpoint"] for status in run("-o", "json", *arguments).json]

    with FakeNode() as other:
        first, second = ("--endpoints", node.endpoint), ("--endpoints", other.endpoint)
        assert queried("node", "status", *first, *second) == [node.endpoint, other.endpoint]
        assert queried(*first, *second, "node", "status") == [node.endpoint, other.endpoint]
        assert queried(*first, "node", "status", *second) == [other.endpoint]


def test_repeated_from_etcd_is_merged(run_fake, monkeypatch):
    calls = []
    monkeypatch.setattr(
        "danube_raft_cli.migrate.live_import.import_from_etcd", lambda _, addresses, __: calls.append(addresses) or 0
    )
    run_fake("import", "--from-etcd", "127.0.0.1:1", "--from-etcd", "127.0.0.1:2")
    assert calls == ["127.0.0.1:1,127.0.0.1:2"]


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
