"""The heaviest legal form of every operation of both ports, for a user who may use only `/a/` and the counter `a`.

Each caller of a case first sends the case's `held` requests, whose streams stay open. It then sends its `repeated`
requests in a cycle, one at a time. The heaviest form of an operation that needs an admin is a flood of denied requests.

A new operation needs a case here, and a row in `docs/reference/costs.md`. `test_heavy_user.py` checks both.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from danube_raft.wire.client import LINEARIZABLE
from tests.benchmarks.heavy_user.requests import Request, grpc, grpc_stream, native, prefix_bounds
from tests.support.compatibility.wire_samples import REQUESTS

USER = "a"
PASSWORD = "the password of all users"
KEYS, KEY_COUNT = "/a/keys/", 50_000
KEYS_LEASE = 1 << 40
"""The lease of all `KEYS`. The next `LEASE_COUNT` IDs are leases without keys."""
LEASE_COUNT = 10_000
QUEUE_LENGTH = 20_000
"""The `KEYS` look like the waiters of locks, each of which has the longest queue that a node indexes."""
VALUES, VALUE_COUNT, VALUE_BYTES = "/a/values/", 30, 1_000_000
ELECTION = "/a/election"
LEADER_KEY = f"{ELECTION}/1".encode()
SCRATCH = "/a/scratch/"
"""The keys that cases write. The admin deletes them after each case."""
HOT_KEY = f"{SCRATCH}hot"
MAX_TXN_OPS = 128
LARGEST_TREE = 10, 27, 36
"""The widths of nested transactions with 10,000 operations. etcd limits their sum to `MAX_TXN_OPS`."""
OVERSIZED_TREE = 36, 36, 36
"""The widths of nested transactions with 47,988 operations, which almost fill a request."""
MAX_CREDIT_BYTES = 16 << 20
NO_ADDRESS = "http://127.0.0.1:0"


class Context(NamedTuple):
    """What the requests of a case depend on. `share` reduces all counts and sizes."""

    share: float = 1.0
    wait_ms: int = 1_000
    """For how long a request may be parked."""
    caller: int = 0
    cluster_id: int = 1
    revision: int = 1
    old_revision: int = 1
    """With `needs_history`, all `KEYS` were overwritten after this revision."""
    election_revision: int = 1
    term: int = 1
    leader_id: int = 1

    def scale(self, count: int) -> int:
        """Reduce a count, to a minimum of 1."""
        return max(1, round(count * self.share))

    @property
    def large_value(self) -> bytes:
        """A value of 1 MB."""
        return bytes(self.scale(VALUE_BYTES))

    @property
    def own_key(self) -> str:
        """A key that no other caller uses."""
        return f"{SCRATCH}{self.caller}"

    @property
    def own_lease(self) -> int:
        """A lease without keys that no other caller uses."""
        return KEYS_LEASE + 1 + self.caller

    @property
    def temporary_lease(self) -> int:
        """An ID that no lease has, and that no other caller uses."""
        return self.own_lease + LEASE_COUNT

    @property
    def leases(self) -> list[int]:
        """As many leases as one renewal may have."""
        return [KEYS_LEASE + number for number in range(self.scale(1_000))]


Requests = Callable[[Context], Sequence[Request]]


class Case(NamedTuple):
    """One load. The callers share the connections, which use four access keys."""

    name: str
    repeated: Requests
    held: Requests = lambda _: ()
    caller_count: int = 100
    connection_count: int = 10
    differs_by_caller: bool = False
    expected_errors: tuple[str, ...] = ()
    """The errors that are the purpose of the case. They count as responses."""
    needs_authentication: bool = False
    needs_history: bool = False
    aftermath_s: float = 0
    """For how long the nodes have work after the last response."""

    def list_requests(self, context: Context) -> list[Request]:
        """The requests of one caller."""
        return [*self.held(context), *self.repeated(context)]

    @property
    def port(self) -> str:
        """The port that the case uses."""
        return self.repeated(Context(share=0))[0].port


def name_key(number: int) -> str:
    """One of the `KEYS`."""
    return f"{KEYS}{number // QUEUE_LENGTH}/{number}"


def _scale_tree(context: Context, widths: tuple[int, ...]) -> list[int]:
    return [max(1, round(width * context.share ** (1 / len(widths)))) for width in widths]


def _name_tree_keys(context: Context, widths: tuple[int, ...] = LARGEST_TREE) -> list[list[list[str]]]:
    top, middle, bottom = map(range, _scale_tree(context, widths))
    return [[[f"{SCRATCH}{x:x}.{y:x}.{z:x}" for z in bottom] for y in middle] for x in top]


def _name_batch_keys(context: Context) -> list[list[list[str]]]:
    """About 50,000 keys of one caller, for transactions of 2,048 puts."""
    groups = range(context.scale(25))
    return [[[f"{context.own_key}/{x}.{y}.{z}" for z in range(64)] for y in range(32)] for x in groups]


# ---------------------------------------------------------------- the client port

KEYS_END = "/a/keys0"
PUT_STEP = ("put", HOT_KEY, b"")


def _build_native_puts(keys: str | list[Any], lease: int = 0) -> tuple[Any, ...]:
    if isinstance(keys, str):
        return ("put", keys, b"", False, lease) if lease else ("put", keys, b"")
    return "txn", (), [_build_native_puts(branch, lease) for branch in keys]


def _fill_natively(context: Context, lease: int = 0) -> list[Request]:
    return [native(*_build_native_puts(keys, lease)) for keys in _name_batch_keys(context)]


def _nest_native_gets(*widths: int) -> list[Any]:
    step = ("txn", (), _nest_native_gets(*widths[1:])) if widths[1:] else ("get", "/a/")
    return [step] * widths[0]


def _range_step(
    prefix: str, *, limit: int | None = None, keys_only: bool = False, order: str = "key"
) -> tuple[Any, ...]:
    return "range", prefix, limit, keys_only, None, None, None, order


def _open_watch(operation: str, *arguments: object, **options: Any) -> Request:
    return native(operation, *arguments, response_count=1, **options)


def _name_prefixes(number: int) -> list[str]:
    """As many prefixes as a watch may have."""
    return [f"{SCRATCH}{number}/{index}/" for index in range(64)]


def _control_watch(context: Context) -> list[Request]:
    watch_id = 2 + context.caller
    unanswered = [native("watch_credit", watch_id, 1), native("watch_progress", watch_id)]
    return [
        *[request._replace(response_count=0) for request in unanswered * 10],
        native("watch_positions", [watch_id] * context.scale(1_000)),
        native("watch_cancel", 1),
    ]


ADMIN_OPERATIONS = (
    "compact", "alarm", "quota", "quota_set", "key_sizes", "digest", "digest_reports", "snapshot_take",
    "snapshot_chunk", "diagnostics", "usage", "member_report", "change_members", "change_etcd_members", "user_set",
    "user_remove", "user_key_add", "user_key_remove", "user_copies", "user_create", "user_password", "user_login",
    "user_grant_role", "user_revoke_role", "role_add", "role_remove", "role_grant", "role_revoke", "auth_enable",
    "auth_disable",
)  # fmt: skip

NATIVE_CASES = (
    # Writes
    Case("txn-range", lambda _: [native("txn", (), [PUT_STEP, _range_step(KEYS)])]),
    Case("lease-keys", lambda _: [native("lease_time_to_live", KEYS_LEASE, True)]),
    Case("txn-condition", lambda _: [native("txn", [("version", ">", KEYS, KEYS_END, 0)], [PUT_STEP])]),
    Case("large-puts", lambda c: [native("put", HOT_KEY, c.large_value)]),
    Case("one-client-large-puts", lambda c: [native("put", HOT_KEY, c.large_value)], connection_count=1),
    Case("small-puts", lambda _: [native("put", HOT_KEY, b"")], caller_count=3_000),
    Case("leased-puts", lambda _: [native("put", name_key(0), b"", False, KEYS_LEASE)], caller_count=1_000),
    Case(
        "oversized-puts",
        lambda _: [native("put", HOT_KEY, bytes(2_000_000))],
        expected_errors=("RequestTooLarge",),
    ),
    Case(
        "expiring-puts",
        lambda c: [native("put_with_ttl", f"{c.own_key}/{number}", b"", 500) for number in range(c.scale(5))],
        caller_count=2_500,
        differs_by_caller=True,
        aftermath_s=1,
    ),
    Case("large-deletes", lambda c: [native("put", HOT_KEY, c.large_value, True), native("delete", HOT_KEY, True)]),
    Case("failed-swaps", lambda _: [native("compare_and_swap", f"{VALUES}0", None, b"")]),
    Case(
        "counters",
        lambda _: [native("allocate_id", USER, 1_000_000), native("advance_counter", USER, 1)],
        caller_count=2_500,
    ),
    Case("txn-sort", lambda _: [native("txn", (), [PUT_STEP, *[_range_step(KEYS, limit=1, order="value")] * 2])]),
    Case("txn-values", lambda _: [native("txn", (), [PUT_STEP, _range_step(VALUES)])]),
    Case("txn-steps", lambda c: [native(*_build_native_puts(_name_tree_keys(c)))], caller_count=10),
    Case(
        "oversized-txns",
        lambda c: [native(*_build_native_puts(_name_tree_keys(c, OVERSIZED_TREE)))],
        caller_count=10,
        expected_errors=("TooManyOperations",),
    ),
    Case(
        "prefix-deletes",
        lambda c: [*_fill_natively(c), native("delete_prefix", f"{c.own_key}/", True)],
        caller_count=2,
        differs_by_caller=True,
    ),
    # Leases and locks
    Case("lease-grants", lambda _: [native("lease_grant", 2_000)], caller_count=2_500, aftermath_s=2.5),
    Case("lease-renewals", lambda c: [native("lease_keep_alive", c.leases)], caller_count=1_000),
    Case("lease-lists", lambda _: [native("lease_list", KEYS_LEASE)], caller_count=1_000),
    Case("lease-confirmations", lambda _: [native("lease_confirm", KEYS_LEASE)], caller_count=3_000),
    Case("private-leases", lambda _: [native("private_leases", [name_key(number).encode() for number in range(100)])]),
    Case(
        "lease-revocations",
        lambda c: [
            native("lease_grant", 600_000, c.temporary_lease),
            *_fill_natively(c, c.temporary_lease),
            native("lease_revoke", c.temporary_lease),
        ],
        caller_count=2,
        differs_by_caller=True,
        expected_errors=("LeaseExists",),
    ),
    Case(
        "lock-queue",
        lambda c: [native("lock", HOT_KEY, c.own_lease, c.wait_ms), native("delete", f"{HOT_KEY}/{c.own_lease}")],
        caller_count=990,
        differs_by_caller=True,
    ),
    Case("lock-lists", lambda _: [native("lock_list", "/a/")]),
    Case("lock-waiters", lambda _: [native("lock_waiter", f"{KEYS}{queue}/") for queue in range(3)]),
    # Reads
    Case("large-gets", lambda _: [native("get", f"{VALUES}0")], caller_count=1_000),
    Case("small-gets", lambda _: [native("get", name_key(0), consistency=LINEARIZABLE)], caller_count=3_000),
    Case(
        "waiting-gets",
        lambda _: [native("get", name_key(0))],
        lambda c: (
            [native("get", HOT_KEY, min_revision=(c.cluster_id, 1 << 50), timeout_ms=c.wait_ms, response_count=0)]
            * c.scale(1_000)
        ),
        caller_count=12,
        connection_count=12,
    ),
    Case("pages", lambda _: [native("range", KEYS), native("get_children", KEYS), native("get_bulk", KEYS)]),
    Case("read-txn-range", lambda _: [native("read_txn", (), [_range_step(KEYS, order="value")] * 2)]),
    Case(
        "read-txn-sort",
        lambda c: [native("read_txn", (), [_range_step(VALUES, keys_only=True, order="value")] * c.scale(MAX_TXN_OPS))],
    ),
    Case(
        "read-txn-steps",
        lambda c: [native("read_txn", (), _nest_native_gets(*_scale_tree(c, LARGEST_TREE)))],
        caller_count=10,
    ),
    Case("read-txn-values", lambda _: [native("read_txn", (), [_range_step(VALUES)])]),
    Case(
        "past-pages",
        lambda c: [native("range", KEYS, None, None, c.old_revision, False, False, False, None, None, True)],
        needs_history=True,
    ),
    Case(
        "audits",
        lambda c: [
            native("audit", [max(1, c.revision - age) for age in range(c.scale(1_000))]),
            native("revisions_before", 1 << 50),
        ],
        needs_history=True,
    ),
    # Watches
    Case(
        "history-polls",
        lambda c: [native("watch_poll", KEYS, c.old_revision, 0, True), native("watch_poll", HOT_KEY, c.old_revision)],
        caller_count=1_000,
        needs_history=True,
    ),
    Case(
        "history-watches",
        lambda _: [native("get", HOT_KEY)],
        lambda c: [_open_watch("watch_range", KEYS, KEYS_END, c.old_revision + 1, MAX_CREDIT_BYTES, True)] * 10,
        needs_history=True,
    ),
    Case(
        "watch-churn",
        lambda c: [_open_watch("watch", _name_prefixes(0), c.old_revision + 1)],
        caller_count=1_000,
        needs_history=True,
    ),
    Case(
        "idle-watches",
        lambda _: [native("put", HOT_KEY, b"")],
        lambda c: [_open_watch("watch_key", f"{c.own_key}/{number}") for number in range(c.scale(100))],
        caller_count=1_400,
        connection_count=140,
        differs_by_caller=True,
    ),
    Case(
        "watch-fan-out",
        lambda _: [native("put", HOT_KEY, bytes(1_000))],
        lambda c: [_open_watch("watch", SCRATCH, None, MAX_CREDIT_BYTES, True)] * c.scale(100),
    ),
    Case(
        "watch-control",
        _control_watch,
        lambda c: [_open_watch("watch_key", HOT_KEY, request_id=2 + c.caller)],
        differs_by_caller=True,
    ),
    Case("watch-heartbeats", lambda _: [_open_watch("watch_heartbeat")], caller_count=300, connection_count=300),
    Case(
        "parked-polls",
        lambda _: [native("put", HOT_KEY, b"")],
        lambda c: (
            [
                native("watch_poll", _name_prefixes(c.caller), c.revision, c.wait_ms, response_count=0),
                native("leadership_poll", c.term, c.leader_id, c.wait_ms, response_count=0),
            ]
            * c.scale(50)
        ),
        connection_count=20,
        differs_by_caller=True,
    ),
    # The cluster and its users
    Case("etcd-members", lambda _: [native("etcd_members")], caller_count=3_000),
    Case("status", lambda _: [native("status"), native("members"), native("member_history")], caller_count=3_000),
    Case(
        "identity",
        lambda _: [native("whoami"), native("user_list", USER), native("role_list", USER)],
        caller_count=3_000,
        needs_authentication=True,
    ),
    Case(
        "denied",
        lambda _: [native(operation, *REQUESTS[operation][0]) for operation in ADMIN_OPERATIONS],
        caller_count=1_000,
        expected_errors=("PermissionDenied",),
        needs_authentication=True,
    ),
)
NEW_CLIENTS = Case(
    "new-clients",
    lambda _: [native("put", HOT_KEY, b"")],
    lambda c: [native("put", HOT_KEY, b"", has_new_client_id=True)] * c.scale(30),
    caller_count=2_000,
    connection_count=20,
)
"""This case comes last, because its sessions stay for ten minutes."""

# ---------------------------------------------------------------- the etcd port

ALL_KEYS = prefix_bounds(KEYS)
SORTED_KEYS = ALL_KEYS | {"sort_order": "DESCEND", "sort_target": "VALUE"}
HOT = {"key": HOT_KEY.encode()}
PUT_OP = {"request_put": HOT}


def _build_etcd_puts(keys: str | list[Any], lease: int = 0) -> dict[str, Any]:
    if isinstance(keys, str):
        return {"request_put": {"key": keys.encode(), "lease": lease}}
    return {"request_txn": {"success": [_build_etcd_puts(branch, lease) for branch in keys]}}


def _nest_etcd_gets(*widths: int) -> list[dict[str, Any]]:
    step = {"request_txn": {"success": _nest_etcd_gets(*widths[1:])}} if widths[1:] else {"request_range": HOT}
    return [step] * widths[0]


def put_keys(keys: list[Any], lease: int = 0) -> Request:
    """A transaction that puts empty values. Each inner list becomes a nested transaction."""
    return grpc("KV/Txn", **_build_etcd_puts(keys, lease)["request_txn"])


def _create_watches(watches: list[dict[str, Any]]) -> Request:
    return grpc_stream("Watch/Watch", [{"create_request": fields} for fields in watches])


def _describe_leader(context: Context) -> dict[str, Any]:
    return {"name": ELECTION.encode(), "key": LEADER_KEY, "rev": context.election_revision}


def _unlock(context: Context) -> Request:
    return grpc("Lock/Unlock", key=f"{HOT_KEY}/{context.own_lease:x}".encode())


ADMIN_CALLS: dict[str, dict[str, Any]] = {
    "KV/Compact": {"revision": 1},
    "Cluster/MemberAdd": {"peerURLs": [NO_ADDRESS], "isLearner": True},
    "Cluster/MemberRemove": {"ID": 1},
    "Cluster/MemberUpdate": {"ID": 1, "peerURLs": [NO_ADDRESS]},
    "Cluster/MemberPromote": {"ID": 1},
    "Maintenance/Alarm": {"action": "DEACTIVATE", "memberID": 1, "alarm": "NOSPACE"},
    "Maintenance/Defragment": {},
    "Maintenance/Hash": {},
    "Maintenance/HashKV": {},
    "Maintenance/Snapshot": {},
    "Maintenance/MoveLeader": {"targetID": 1},
    "Auth/AuthEnable": {},
    "Auth/AuthDisable": {},
    "Auth/UserAdd": {"name": "c", "password": PASSWORD},
    "Auth/UserList": {},
    "Auth/UserDelete": {"name": "c"},
    "Auth/UserChangePassword": {"name": "c", "password": PASSWORD},
    "Auth/UserGrantRole": {"user": "c", "role": "c"},
    "Auth/UserRevokeRole": {"name": "c", "role": "c"},
    "Auth/RoleAdd": {"name": "c"},
    "Auth/RoleList": {},
    "Auth/RoleDelete": {"role": "c"},
    "Auth/RoleGrantPermission": {"name": "c", "perm": HOT},
    "Auth/RoleRevokePermission": {"role": "c", **HOT},
}

ETCD_CASES = (
    # Writes
    Case("etcd-txn-range", lambda _: [grpc("KV/Txn", success=[PUT_OP, {"request_range": ALL_KEYS}])]),
    Case("etcd-lease-keys", lambda _: [grpc("Lease/LeaseTimeToLive", ID=KEYS_LEASE, keys=True)]),
    Case(
        "etcd-txn-condition",
        lambda _: [grpc("KV/Txn", compare=[ALL_KEYS | {"result": "GREATER", "version": 0}], success=[PUT_OP])],
    ),
    Case("etcd-large-puts", lambda c: [grpc("KV/Put", **HOT, value=c.large_value, prev_kv=True)]),
    Case("etcd-small-puts", lambda _: [grpc("KV/Put", **HOT)], caller_count=3_000),
    Case("etcd-txn-steps", lambda c: [put_keys(_name_tree_keys(c))], caller_count=10),
    Case(
        "etcd-oversized-txns",
        lambda c: [put_keys(_name_tree_keys(c, OVERSIZED_TREE))],
        caller_count=10,
        expected_errors=("INVALID_ARGUMENT",),
    ),
    Case(
        "etcd-range-deletes",
        lambda c: [
            *map(put_keys, _name_batch_keys(c)),
            grpc("KV/DeleteRange", **prefix_bounds(f"{c.own_key}/"), prev_kv=True),
        ],
        caller_count=2,
        differs_by_caller=True,
    ),
    # Leases, locks and elections
    Case("etcd-lease-grants", lambda _: [grpc("Lease/LeaseGrant", TTL=2)], caller_count=2_500, aftermath_s=2.5),
    Case("etcd-lease-renewals", lambda c: [grpc_stream("Lease/LeaseKeepAlive", [{"ID": each} for each in c.leases])]),
    Case("etcd-lease-lists", lambda _: [grpc("Lease/LeaseLeases")]),
    Case(
        "etcd-lease-revocations",
        lambda c: [
            grpc("Lease/LeaseGrant", ID=c.temporary_lease, TTL=600),
            *[put_keys(keys, c.temporary_lease) for keys in _name_batch_keys(c)],
            grpc("Lease/LeaseRevoke", ID=c.temporary_lease),
        ],
        caller_count=2,
        differs_by_caller=True,
        expected_errors=("FAILED_PRECONDITION",),
    ),
    Case(
        "etcd-lock-queue",
        lambda c: [grpc("Lock/Lock", name=HOT_KEY.encode(), lease=c.own_lease), _unlock(c)],
        caller_count=2_500,
        differs_by_caller=True,
    ),
    Case(
        "etcd-campaigns",
        lambda c: [
            grpc("Election/Campaign", name=HOT_KEY.encode(), lease=c.own_lease, value=bytes(c.scale(100_000))),
            grpc("Election/Resign", leader={"name": HOT_KEY.encode(), "key": c.own_key.encode(), "rev": 1}),
            _unlock(c),
        ],
        caller_count=1_000,
        differs_by_caller=True,
    ),
    Case("etcd-leaders", lambda _: [grpc("Election/Leader", name=KEYS[:-1].encode())]),
    Case(
        "etcd-observers",
        lambda c: [grpc("Election/Proclaim", leader=_describe_leader(c), value=bytes(1_000))],
        lambda c: [grpc_stream("Election/Observe", [{"name": ELECTION.encode()}])] * c.scale(25),
    ),
    # Reads
    Case("etcd-small-gets", lambda _: [grpc("KV/Range", **HOT)], caller_count=3_000),
    Case(
        "etcd-ranges",
        # Identical requests would share one read.
        lambda c: [grpc("KV/Range", **SORTED_KEYS, limit=KEY_COUNT + c.caller)],
        differs_by_caller=True,
    ),
    Case("etcd-range-streams", lambda _: [grpc("KV/RangeStream", **prefix_bounds("/a/"))]),
    Case("etcd-read-txns", lambda c: [grpc("KV/Txn", success=[{"request_range": ALL_KEYS}] * c.scale(MAX_TXN_OPS))]),
    Case(
        "etcd-read-txn-steps",
        lambda c: [grpc("KV/Txn", success=_nest_etcd_gets(*_scale_tree(c, LARGEST_TREE)))],
        caller_count=10,
    ),
    # Watches
    Case(
        "etcd-history-watches",
        lambda _: [grpc("KV/Range", **HOT)],
        lambda c: [_create_watches([ALL_KEYS | {"start_revision": c.old_revision + 1, "prev_kv": True}] * 10)],
        needs_history=True,
    ),
    Case(
        "etcd-idle-watches",
        lambda _: [grpc("KV/Put", **HOT)],
        lambda c: [
            _create_watches([{"key": f"{c.own_key}/{x}.{y}".encode()} for y in range(c.scale(200))]) for x in range(10)
        ],
        differs_by_caller=True,
    ),
    Case(
        "etcd-watch-fan-out",
        lambda _: [grpc("KV/Put", **HOT, value=bytes(1_000))],
        lambda c: [_create_watches([prefix_bounds(SCRATCH) | {"prev_kv": True}] * c.scale(100))],
    ),
    Case(
        "etcd-watch-churn",
        lambda c: [
            grpc_stream("Watch/Watch", [{"create_request": HOT}, {"progress_request": {}}] * c.scale(100), c.scale(100))
        ],
    ),
    # The cluster and its users
    Case(
        "etcd-status",
        lambda _: [
            grpc("Maintenance/Status"),
            grpc("Maintenance/Alarm"),
            grpc("Cluster/MemberList", linearizable=True),
            grpc("Health/Check"),
        ],
        lambda _: [grpc_stream("Health/Watch", [{}])] * 3,
        caller_count=3_000,
    ),
    Case(
        "etcd-identity",
        lambda _: [grpc("Auth/AuthStatus"), grpc("Auth/UserGet", name=USER), grpc("Auth/RoleGet", role=USER)],
        caller_count=3_000,
        needs_authentication=True,
    ),
    Case(
        "etcd-logins",
        lambda _: [grpc("Auth/Authenticate", name=USER, password=PASSWORD)],
        caller_count=1_000,
        needs_authentication=True,
    ),
    Case(
        "etcd-denied",
        lambda _: [grpc(method, **fields) for method, fields in ADMIN_CALLS.items()],
        caller_count=1_000,
        expected_errors=("PERMISSION_DENIED",),
        needs_authentication=True,
    ),
)

CASES = {case.name: case for case in (*NATIVE_CASES, *ETCD_CASES, NEW_CLIENTS)}
