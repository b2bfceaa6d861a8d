"""Key files round-trip, and corrupt, mismatched or truncated keys are rejected without being quoted."""

import secrets

import pytest
import zmq
from zmq.utils import z85

from danube_raft.errors import ConfigInvalid
from danube_raft.wire import credentials
from danube_raft.wire.credentials import ClusterKey, UserKey

CLUSTER = ClusterKey(bytes(range(32)), bytes(range(32, 64)))
USER = UserKey(bytes(range(64, 96)), bytes(range(96, 128)))


def test_the_text_of_a_key_stays_as_it_is():
    """Existing key files must remain readable in all later versions."""
    assert credentials.to_line(CLUSTER) == (
        "danube-cluster:AQABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4fICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj_4pAgr"
    )
    assert len(credentials.to_line(USER)) == len("danube-user:") + 92


def test_derived_keys_stay_as_they_are():
    """Nodes of two versions derive the same keys. A derived key is a key for ZeroMQ."""
    assert [
        credentials.public_key(credentials.derive_secret(CLUSTER.secret, label))
        for label in (credentials.CLIENT_PORT_LABEL, credentials.PEER_PORT_LABEL, credentials.JOINING_LABEL)
    ] == [
        "{VyNAKe!Pg}^$v2@{K3NlU>Mmiw8!U>TlO9n8Oq6",
        ":J!mou96vHgFWU6SjQSzIpYQ7<VbRQ3UjvrhU/@J",
        "3xz!D^4C-s*^962q^2uh/{I+C[yX@<=/jz+h0x+#",
    ]


def test_a_key_file_is_read_as_it_was_written():
    text = f"\ufeff# made for a test\r\n\r\n  {credentials.to_line(CLUSTER)}\r\n"
    assert credentials.parse_keys(text, ClusterKey, "a.key") == (CLUSTER,)
    assert credentials.parse_keys(text + text[1:], ClusterKey, "a.key") == (CLUSTER, CLUSTER)
    assert credentials.parse_keys(credentials.to_line(USER), UserKey, "a.key") == (USER,)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "must contain one key"),
        (f"{credentials.to_line(CLUSTER)}\n" * 3, "must contain one key"),
        (credentials.to_line(USER), "is an access key; a node needs the cluster key"),
        (credentials.to_line(CLUSTER)[:-1], "corrupt or incomplete"),
        (credentials.to_line(CLUSTER).replace("AQAB", "AQAC"), "corrupt or incomplete"),
        ("secret", "is not in key file format"),
    ],
)
def test_a_wrong_key_file_is_refused_without_being_quoted(text, said):
    with pytest.raises(ConfigInvalid, match=said) as raised:
        credentials.parse_keys(text, ClusterKey, "cluster.key")
    assert raised.value.message.startswith("cluster.key")
    assert text.strip()[20:] not in raised.value.message or not text[20:]


def test_a_key_file_that_others_may_read_is_refused(tmp_path):
    """The group may read it: mounted secrets need that."""
    path = tmp_path / "broker.key"
    path.write_text(credentials.to_line(USER))
    path.chmod(0o640)
    assert credentials.read_file(path, UserKey) == (USER,)
    path.chmod(0o644)
    with pytest.raises(ConfigInvalid, match=r"broker\.key is accessible to all users: chmod 600 "):
        credentials.read_file(path, UserKey)
    with pytest.raises(ConfigInvalid, match=r"cannot read key file .*missing\.key: No such file"):
        credentials.read_file(tmp_path / "missing.key", UserKey)


def test_the_public_key_is_that_of_zeromq():
    secret = secrets.token_bytes(32)
    assert credentials.public_key(secret) == zmq.curve_public(z85.encode(secret)).decode()
