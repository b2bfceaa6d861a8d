"""At feature level 1, a node rejects every write that release 0.1.0 would treat as an invalid command."""

import pytest

from danube_raft.errors import ProtocolVersion
from danube_raft.wire import feature_gate
from tests.support.kv.kv_driver import request


@pytest.mark.parametrize(
    "command",
    [
        ("put", b"/a\xff", b""), ("delete", b"\xff"), ("lease_grant", 5, 7), ("lease_revoke", 2**60),
        ("lease_time_to_live", 7, True),
        ("put", "/a", b"", False, 2**60), ("txn", (("version", "<", "/a", None, 1),), ()),
        ("txn", (("exists", b"\xff", True),), ()),
        ("txn", (), (("delete_range", "/a"),)), ("txn", (), (("txn", (), ()),)),
        ("txn", (), (("put", "/a", b"", False, 0, True),)),
        ("txn", (), (), (("range", "/a", None, False, "/a"),)),
    ],
)  # fmt: skip
def test_feature_level_1_rejects_level_2_features(command):
    with pytest.raises(ProtocolVersion, match="needs feature level 2"):
        feature_gate.check_write(request(*command), 1)


@pytest.mark.parametrize(
    "command",
    [
        ("put", "/users/x", b""), ("put_with_ttl", "/counters/x", b"", 5), ("delete", "/users/x"),
        ("delete_prefix", "/counters/"),
        ("compare_and_swap", "/users/x", None, b""), ("lock", "/users", 1),
        ("txn", (), (), (("delete_prefix", "/users/"),)),
    ],
)  # fmt: skip
def test_feature_level_1_rejects_writes_to_reserved_prefixes(command):
    with pytest.raises(ProtocolVersion, match=r"reserved for counters|reserved for users"):
        feature_gate.check_write(request(*command), 1)


@pytest.mark.parametrize(
    "steps",
    [
        (("delete", "/a"), ("delete", "/a")),
        (("delete", "/a/b"), ("delete_prefix", "/a/")),
        (("delete_prefix", "/a/"), ("delete_prefix", "/a/b")),
    ],
)
def test_feature_level_1_rejects_overlapping_deletes_in_txn(steps):
    with pytest.raises(ProtocolVersion, match="a transaction that deletes"):
        feature_gate.check_write(request("txn", (), (), steps), 1)


@pytest.mark.parametrize(
    "command",
    [
        ("put", "/a", b"", True, 5), ("lease_grant", 5), ("lease_time_to_live", 5), ("allocate_id", "users"),
        ("lock", "/a", 1),
        ("txn", (("value", "/a", b""), ("empty", "/b/", True)),
         (("put", "/a", b"", False, 5), ("delete_prefix", "/b/")), (("range", "/", 5, True),)),
    ],
)  # fmt: skip
def test_feature_level_1_accepts_writes_of_release_0_1_0(command):
    feature_gate.check_write(request(*command), 1)
