"""Key files round-trip, and corrupt, mismatched or truncated keys are rejected without being quoted."""

import secrets

import pytest
import zmq
from zmq.utils import z85

from danube_raft.errors import ConfigInvalid
from danube_raft.wire import credentials
from danube_raft.wire.credentials import ClusterKey, UserKey

CLUSTER_KEY = ClusterKey(bytes(range(32)), bytes(range(32, 64)))
USER_KEY = UserKey(bytes(range(64, 96)), bytes(range(96, 128)))


def test_key_file_encoding_is_stable():
    """Existing key files must remain readable in all later versions."""
    assert credentials.encode_key_line(CLUSTER_KEY) == (
        "danube-cluster:AQABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4fICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj_4pAgr"
    )
    assert len(credentials.encode_key_line(USER_KEY)) == len("danube-user:") + 92


def test_key_derivation_is_stable():
    """Nodes of two versions derive the same keys. ZeroMQ accepts each derived key."""
    assert [
        credentials.public_key(credentials.derive_secret(CLUSTER_KEY.secret, label))
        for label in (credentials.CLIENT_PORT_LABEL, credentials.PEER_PORT_LABEL, credentials.JOINING_NODE_KEY_LABEL)
    ] == [
        "{VyNAKe!Pg}^$v2@{K3NlU>Mmiw8!U>TlO9n8Oq6",
        ":J!mou96vHgFWU6SjQSzIpYQ7<VbRQ3UjvrhU/@J",
        "3xz!D^4C-s*^962q^2uh/{I+C[yX@<=/jz+h0x+#",
    ]


def test_key_file_round_trips():
    text = f"\ufeff# made for a test\r\n\r\n  {credentials.encode_key_line(CLUSTER_KEY)}\r\n"
    assert credentials.parse_keys(text, ClusterKey, "a.key") == (CLUSTER_KEY,)
    assert credentials.parse_keys(text + text[1:], ClusterKey, "a.key") == (CLUSTER_KEY, CLUSTER_KEY)
    assert credentials.parse_keys(credentials.encode_key_line(USER_KEY), UserKey, "a.key") == (USER_KEY,)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "must contain one key"),
        (f"{credentials.encode_key_line(CLUSTER_KEY)}\n" * 3, "must contain one key"),
        (credentials.encode_key_line(USER_KEY), "is an access key; a node needs the cluster key"),
        (credentials.encode_key_line(CLUSTER_KEY)[:-1], "corrupt or incomplete"),
        (credentials.encode_key_line(CLUSTER_KEY).replace("AQAB", "AQAC"), "corrupt or incomplete"),
        ("secret", "is not in key file format"),
    ],
)
def test_invalid_key_file_is_rejected_without_quoting_key(text, message):
    with pytest.raises(ConfigInvalid, match=message) as raised:
        credentials.parse_keys(text, ClusterKey, "cluster.key")
    assert raised.value.message.startswith("cluster.key")
    assert text.strip()[20:] not in raised.value.message or not text[20:]


def test_world_readable_or_missing_key_file_is_rejected(tmp_path):
    """Group access is allowed, because mounted secrets need it."""
    path = tmp_path / "broker.key"
    path.write_text(credentials.encode_key_line(USER_KEY))
    path.chmod(0o640)
    assert credentials.read_file(path, UserKey) == (USER_KEY,)
    path.chmod(0o644)
    with pytest.raises(ConfigInvalid, match=r"broker\.key is accessible to all users: chmod 600 "):
        credentials.read_file(path, UserKey)
    with pytest.raises(ConfigInvalid, match=r"cannot read key file .*missing\.key: No such file"):
        credentials.read_file(tmp_path / "missing.key", UserKey)


def test_derived_public_key_equals_zeromq_curve_public_key():
    secret = secrets.token_bytes(32)
    assert credentials.public_key(secret) == zmq.curve_public(z85.encode(secret)).decode()
