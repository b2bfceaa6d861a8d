"""Lists the public names, and checks that they are loaded lazily, on first access rather than on import."""

import sys

import pytest

import danube_raft
from tests.support.nodes.real_node import run_command

PUBLIC_NAMES = [
    "AsyncConnection", "AsyncElection", "AsyncLeadershipHandle", "AsyncLease", "AsyncLock", "AsyncMetadataStore",
    "AsyncMirror", "AsyncObserver", "AsyncWatch", "AuditRecord", "Condition", "Connection", "Consistency", "Counter",
    "DanubeRaftError", "Election", "Event", "Fatal", "Key", "Keys", "Leadership", "LeadershipHandle", "Lease",
    "LeaseInfo", "Listing", "Lock", "LockInfo", "MetaOptions", "MetadataStore", "Mirror", "Node", "Observer", "Outcome",
    "Place", "Prefix", "PutResult", "QueuePosition", "Record", "Rejected", "Revision", "RevisionsBefore", "State",
    "Step", "SwapResult", "Swapped", "Txn", "Uncertain", "Versioned", "VersionedValue", "Watch", "Written",
    "__version__", "errors", "when",
]  # fmt: skip

STORE_METHODS = [
    "add_member", "add_role", "add_user_key", "advance_counter", "allocate_monotonic_id", "audit", "auth_status",
    "close", "compact",
    "compare_and_swap", "connection", "count", "create_user", "delete", "delete_prefix", "demote_member", "diagnostics",
    "digest", "digest_reports", "disable_auth", "disable_user_copies", "election", "enable_auth",
    "get", "get_bulk", "get_children",
    "get_childrens", "get_many", "get_prefix", "grant_permission", "grant_role", "keys", "largest_prefixes",
    "leadership", "lease",
    "lease_grant", "lease_keep_alive", "lease_keys", "lease_list", "lease_revoke", "lease_time_to_live",
    "list_and_watch", "lock", "lock_list", "member_history", "member_report", "members", "mirror", "pages",
    "promote_member", "put",
    "put_many", "put_with_ttl", "quota", "range", "remove_member", "remove_password", "remove_role", "remove_user",
    "remove_user_key", "revision", "revisions_before",
    "revoke_permission", "revoke_role", "roles", "set_password", "set_quota",
    "set_user", "snapshot_chunk", "snapshot_take", "status", "transfer_leadership", "try_lock", "txn", "txn_many",
    "update", "usage", "users", "watch", "whoami", "with_options",
]  # fmt: skip


def test_package_exports_expected_names():
    assert sorted(danube_raft.__all__) == PUBLIC_NAMES
    for name in PUBLIC_NAMES:
        assert getattr(danube_raft, name) is not None
    assert dir(danube_raft) == PUBLIC_NAMES


def test_store_has_expected_documented_methods():
    store = danube_raft.MetadataStore
    assert sorted(name for name in dir(store) if not name.startswith("_")) == STORE_METHODS
    assert all(getattr(store, name).__doc__ for name in STORE_METHODS)


def test_unknown_package_attribute_raises_attribute_error():
    with pytest.raises(AttributeError, match="nothing_like_it"):
        danube_raft.nothing_like_it  # noqa: B018 -- the access is the test


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "heavy_modules"),
    [
        ("import danube_raft", ("zmq", "msgpack", "rocksdict", "pydantic")),
        ("from danube_raft import DanubeRaftError", ("zmq", "msgpack", "importlib.metadata")),
        ("from danube_raft import Node", ("danube_raft.client.sync.store", "danube_raft.client.aio.store")),
        ("from danube_raft import MetadataStore", ("asyncio", "rocksdict", "pydantic", "danube_raft.node")),
        (
            "from danube_raft import AsyncMetadataStore, AsyncMirror, Lock",
            ("rocksdict", "pydantic", "danube_raft.node"),
        ),
    ],
)
def test_import_loads_no_unneeded_heavy_modules(statement, heavy_modules):
    code = f"import sys; {statement}; print([m for m in {heavy_modules} if m in sys.modules])"
    assert run_command(sys.executable, "-c", code).stdout.strip() == "[]"
