"""All operations of the client protocol, each with its kind, arguments, validators, result and required permissions.

New arguments come last and have defaults, so that older clients can omit them. The table in docs/protocol.md mirrors
this table, and a test compares the two.
"""

from __future__ import annotations

from danube_raft.wire import arguments, permissions, transactions
from danube_raft.wire.declarations import (
    ADMIN,
    END,
    INTERNAL,
    KEY,
    KEYS_ONLY,
    LEASE,
    LIMIT,
    PREV,
    READ,
    START,
    VALUE,
    WATCH,
    WATCHABLE,
    WRITE,
    Argument,
    Operation,
)
from danube_raft.wire.limits import WATCH_CREDIT_BYTES
from danube_raft.wire.transactions import STEPS

_REVISION = Argument("revision", arguments.check_optional_positive, None)
_PAGE = (
    LIMIT,
    Argument("token", arguments.check_continue_token, None),
    _REVISION,
)
_PREFIXES = Argument("prefixes", arguments.check_prefixes)
_EVENTS = (
    PREV,
    KEYS_ONLY,
    Argument("puts", arguments.check_bool, True),
    Argument("deletes", arguments.check_bool, True),
    Argument("latest", arguments.check_bool, False),
)
_STREAM = (
    Argument("from_revision", arguments.check_optional_positive, None),
    Argument("credit_bytes", arguments.check_non_negative, WATCH_CREDIT_BYTES),
    *_EVENTS,
)
_WATCH = Argument("watch", arguments.check_non_negative)
_WAIT_MS = Argument("wait_ms", arguments.check_non_negative, 0)
_TTL = Argument("ttl_ms", arguments.check_positive)
_LEASE = Argument("lease", arguments.check_lease_id)
_USER = Argument("name", arguments.check_user_name)
_HOLDER = Argument("holder", arguments.check_user_name)
_NAME = Argument("name", arguments.check_etcd_name)
_ANY_NAME = Argument("name", arguments.check_etcd_name_or_empty, "")
_ROLE = Argument("role", arguments.check_etcd_name)
_PASSWORD = (Argument("password_hash", arguments.check_password_hash), Argument("secret", arguments.check_secret))
_PERMITTED = (
    Argument("key", arguments.check_permission_bound),
    Argument("range_end", arguments.check_permission_bound),
)
_INDEX = Argument("index", arguments.check_non_negative, 0)

POLLS = frozenset(("watch_poll", "leadership_poll"))
"""Long-poll operations, which wait until something changes."""

OPERATIONS: dict[str, Operation] = {
    "put": Operation(
        WRITE,
        (KEY, VALUE, PREV, LEASE),
        "mod_revision, version, previous record or nil",
        permissions.write_key_with_prev(2),
    ),
    "put_with_ttl": Operation(
        WRITE,
        (KEY, VALUE, _TTL, PREV),
        "mod_revision, version, previous record or nil, whether only the TTL was renewed",
        permissions.change_key,
    ),
    "delete": STEPS["delete"],
    "delete_prefix": STEPS["delete_prefix"],
    "compare_and_swap": Operation(
        WRITE,
        (
            KEY,
            Argument("expected", arguments.check_expectation),
            Argument("new", arguments.check_bytes),
            Argument("ttl_ms", arguments.check_optional_positive, None),
        ),
        "whether the swap succeeded, mod_revision, version, current record if the swap failed or nil",
        permissions.change_key,
    ),
    "allocate_id": STEPS["allocate_id"],
    "txn": Operation(
        WRITE,
        (
            Argument("compare", transactions.conditions),
            Argument("then", transactions.steps),
            Argument("else", transactions.steps, ()),
        ),
        "whether all conditions held, result of each step of the executed branch. In the response to a retried "
        "write, the results are nil if they were too large to retain",
        transactions.needed,
    ),
    "lease_grant": Operation(
        WRITE,
        (_TTL, Argument("id", arguments.check_lease_id_or_zero, 0)),
        "lease ID: `id` if given, otherwise the next free ID",
        permissions.write_anything,
        added=1,
    ),
    "lease_keep_alive": Operation(
        WRITE,
        (Argument("leases", arguments.check_lease_ids),),
        "ttl_ms of each lease, counted from now; 0 if the lease does not exist",
        permissions.write_anything,
        repeatable=True,
    ),
    "lease_revoke": Operation(WRITE, (_LEASE,), "number of keys removed", permissions.write_anything),
    "lease_time_to_live": Operation(
        WRITE,
        (_LEASE, Argument("keys", arguments.check_bool, False)),
        "ttl_ms, remaining milliseconds, number of attached keys, and the keys if `keys` is set",
        permissions.write_anything,
        repeatable=True,
        added=1,
    ),
    "lease_list": Operation(
        WRITE,
        (Argument("first", arguments.check_lease_id_or_zero, 0),),
        "[lease, ttl_ms, remaining milliseconds, number of attached keys] for each lease in the page that starts "
        "at ID `first`; empty after the last lease. IDs of 2^53 and above are listed only if `first` is in that "
        "range",
        permissions.write_anything,
        repeatable=True,
    ),
    "lock": Operation(
        WRITE,
        (
            Argument("name", arguments.check_lock_name),
            _LEASE,
            _WAIT_MS,
            Argument("value", arguments.check_bytes, b""),
            Argument("seen", arguments.check_non_negative, 0),
        ),
        "fencing token, queue position: 0 if the lock was acquired",
        permissions.write_lock,
        repeatable=True,
    ),
    "compact": Operation(
        WRITE,
        (Argument("revision", arguments.check_positive), Argument("strict", arguments.check_bool, False)),
        "compaction revision. With `strict`, a request for the current compaction revision fails with `Compacted`",
        permissions.admin,
        added=1,
    ),
    "alarm": Operation(
        WRITE,
        (
            Argument("member", arguments.check_member_id),
            Argument("kind", arguments.one_of(arguments.NO_SPACE_ALARM, arguments.CORRUPT_ALARM)),
            Argument("active", arguments.check_bool),
        ),
        "whether the alarm has changed. `nospace` blocks writes that need space, and `corrupt` blocks all writes of keys and leases",
        permissions.admin,
    ),
    "digest": Operation(
        WRITE,
        (),
        "log index at which every node hashes its state; digest_reports returns the hashes. A node that is "
        "already hashing returns the index of that digest",
        permissions.admin,
    ),
    "user_set": Operation(
        WRITE,
        (
            _USER,
            Argument("read", arguments.check_paths),
            Argument("write", arguments.check_paths),
            Argument("admin", arguments.check_bool, False),
        ),
        "mod_revision of the user's record",
        permissions.admin,
    ),
    "user_remove": Operation(WRITE, (_NAME,), "number removed", permissions.admin),
    "user_key_add": Operation(
        WRITE,
        (_USER, _HOLDER, Argument("key", arguments.check_public_key)),
        "mod_revision of the user's record",
        permissions.admin,
    ),
    "user_key_remove": Operation(WRITE, (_USER, _HOLDER), "number removed", permissions.admin),
    "user_copies": Operation(
        WRITE,
        (Argument("enabled", arguments.check_bool),),
        "number of copies of user records that were created or deleted under `/users/`",
        permissions.admin,
    ),
    "user_create": Operation(WRITE, (_NAME, *_PASSWORD), "nothing. Fails if the user exists", permissions.admin),
    "user_password": Operation(
        WRITE, (_NAME, *_PASSWORD), "nothing. The user's tokens become invalid", permissions.admin
    ),
    "user_grant_role": Operation(WRITE, (_NAME, _ROLE), "nothing", permissions.admin),
    "user_revoke_role": Operation(WRITE, (_NAME, _ROLE), "nothing", permissions.admin),
    "role_add": Operation(WRITE, (_ROLE,), "nothing", permissions.admin),
    "role_remove": Operation(WRITE, (_ROLE,), "nothing. Its users lose the role", permissions.admin),
    "role_grant": Operation(
        WRITE,
        (_ROLE, *_PERMITTED, Argument("access", arguments.one_of(*arguments.ACCESS_TYPES))),
        "nothing. As in etcd, an empty `range_end` means the single key, and a zero byte means no upper bound",
        permissions.admin,
    ),
    "role_revoke": Operation(WRITE, (_ROLE, *_PERMITTED), "nothing", permissions.admin),
    "auth_enable": Operation(WRITE, (), "nothing. The etcd port requires credentials from now on", permissions.admin),
    "auth_disable": Operation(WRITE, (), "nothing", permissions.admin),
    "expire": Operation(
        INTERNAL,
        (Argument("leases", arguments.check_lease_generations),),
        "number of leases that had expired",
        permissions.node,
    ),
    "digest_report": Operation(
        INTERNAL,
        (
            Argument("index", arguments.check_positive),
            Argument("format", arguments.check_non_negative),
            Argument("sha256", arguments.check_sha256),
            Argument("feature_level", arguments.check_positive),
        ),
        "nothing",
        permissions.node,
    ),
    "announce": Operation(
        INTERNAL,
        (Argument("etcd_url", arguments.check_text), Argument("exposed", arguments.check_bool, False)),
        "nothing. Publishes the sending node's etcd URL (empty: none), and whether other hosts can reach the "
        "node without an access key",
        permissions.node,
        added=1,
    ),
    "raise_feature_level": Operation(
        INTERNAL, (Argument("level", arguments.check_positive),), "nothing", permissions.node
    ),
    "confirm_feature_level": Operation(
        INTERNAL, (), "nothing. The sending node has applied the rise of the level", permissions.node
    ),
    "get": Operation(
        READ, (Argument("key", arguments.check_key), _REVISION, WATCHABLE), "record or nil", permissions.read_key
    ),
    "read_txn": Operation(
        READ,
        (
            Argument("compare", transactions.conditions),
            Argument("then", transactions.reads),
            Argument("else", transactions.reads, ()),
        ),
        "same as txn, with read-only steps. Served like any other read",
        transactions.needed_to_read,
    ),
    "range": Operation(
        READ,
        (
            Argument("prefix", arguments.check_prefix, ""),
            *_PAGE,
            KEYS_ONLY,
            Argument("count_only", arguments.check_bool, False),
            Argument("reverse", arguments.check_bool, False),
            START,
            END,
            Argument("total", arguments.check_bool, False),
            WATCHABLE,
        ),
        "records, continue token or nil, revision of the page, number of keys in the page; with `total`, also "
        "the number of keys in the whole range, or nil if more than 200,000 events follow that revision",
        permissions.read_range,
    ),
    "get_children": Operation(
        READ,
        (Argument("path", arguments.check_key), *_PAGE),
        "keys, continue token or nil, revision of the page",
        permissions.read_children,
    ),
    "get_bulk": Operation(
        READ,
        (Argument("prefix", arguments.check_prefix), *_PAGE),
        "[key, value, version] of each match, continue token or nil, revision of the page",
        permissions.read_prefix,
    ),
    "user_list": Operation(
        READ,
        (_ANY_NAME,),
        "map from user name to admin, keys, read, write, roles, has_password, for all users or the named user. "
        "Every user may query itself",
        permissions.admin_unless_named,
    ),
    "role_list": Operation(
        READ,
        (_ANY_NAME,),
        "map from role name to [key, range_end, access] of each permission, for all roles or the named role. "
        "Every user may query its own roles",
        permissions.admin_unless_named,
    ),
    "user_login": Operation(
        READ,
        (_ANY_NAME,),
        "whether authentication is enabled, password hash or nil, token or nil. Only for the node's etcd port, which verifies the password",
        permissions.admin,
    ),
    "watch": Operation(
        WATCH,
        (_PREFIXES, *_STREAM),
        "stream of [0, events, their last revision, whether more events of that revision follow] and [1, "
        "revision], which means that all events up to that revision were delivered",
        permissions.read_prefixes,
    ),
    "watch_key": Operation(WATCH, (KEY, *_STREAM), "same as watch, for exactly this key", permissions.read_key),
    "watch_range": Operation(
        WATCH,
        (
            Argument("start", arguments.check_bound),
            Argument("end", arguments.optional(arguments.check_bound)),
            *_STREAM,
        ),
        "same as watch, for the keys from `start` (inclusive) to `end` (exclusive; nil: unbounded)",
        permissions.read_span,
    ),
    "watch_credit": Operation(
        WATCH,
        (_WATCH, Argument("credit_bytes", arguments.check_non_negative, 0)),
        "no response; keeps the watch alive",
        permissions.nothing,
    ),
    "watch_cancel": Operation(WATCH, (_WATCH,), "nothing", permissions.nothing),
    "watch_progress": Operation(WATCH, (_WATCH,), "a progress frame on the stream", permissions.nothing),
    "watch_positions": Operation(
        WATCH,
        (Argument("watches", arguments.check_watch_ids),),
        "for each watch, the revision up to which all its events were sent, or nil for an unknown watch; does "
        "not require a leader",
        permissions.nothing,
    ),
    "watch_poll": Operation(
        WATCH,
        (_PREFIXES, Argument("after_revision", arguments.check_non_negative), _WAIT_MS, *_EVENTS),
        "events, after_revision for the next request, whether more events are pending",
        permissions.read_prefixes,
    ),
    "status": Operation(ADMIN, (), "map of the node's state", permissions.nothing),
    "diagnostics": Operation(
        ADMIN,
        (),
        "map: this node's recent activity, elections and restarts, round-trip times, backups, memory and file "
        "descriptors",
        permissions.admin,
    ),
    "usage": Operation(
        ADMIN,
        (),
        "map: load in the last few seconds by client and by prefix, and the slowest requests. Counting starts "
        "with the first `usage` request. Above 20 requests per second, counts are estimated from a sample",
        permissions.admin,
    ),
    "lock_list": Operation(
        ADMIN,
        (Argument("prefix", arguments.check_prefix, ""),),
        "[name, holder's record, remaining milliseconds of its lease, number of waiters] for each lock, and "
        "whether the list is complete",
        permissions.read_prefix,
    ),
    "whoami": Operation(
        ADMIN,
        (),
        "map: user, holder, admin, readable and writable paths, roles with their permissions if there are any, "
        "and client_port: the public keys of the client ports",
        permissions.nothing,
    ),
    "members": Operation(
        ADMIN,
        (),
        "list with one map per member, and whether this is the leader's view",
        permissions.nothing,
    ),
    "member_history": Operation(
        ADMIN,
        (),
        "list of recent membership changes, newest last: [wall clock in ms, action, node ID, address, reason]",
        permissions.nothing,
    ),
    "change_members": Operation(
        ADMIN,
        (
            Argument("action", arguments.one_of(*arguments.MEMBER_ACTIONS)),
            Argument("node", arguments.check_text, ""),
            Argument("learner", arguments.check_bool, False),
            Argument("replace", arguments.check_text, ""),
            Argument("force", arguments.check_bool, False),
        ),
        "map: node_id, raft_addr, done, and until it is done: waiting (the reason, as text) and the remaining "
        "entries and bytes or nil. Repeat the request until it is done. After add, also the kind of the member: "
        "voter or learner",
        permissions.admin,
    ),
    "digest_reports": Operation(
        ADMIN,
        (_INDEX,),
        "index of the digest (0 requests the newest), and [node ID, format, SHA-256] for each node whose report "
        "this node has received since it started",
        permissions.admin,
    ),
    "snapshot_take": Operation(
        ADMIN,
        (_INDEX,),
        "requested index (0: the applied index), and [index, term, size in bytes, SHA-256] of a snapshot that "
        "includes it, or nil if the request must be repeated",
        permissions.admin,
    ),
    "snapshot_chunk": Operation(
        ADMIN,
        (
            Argument("index", arguments.check_positive),
            Argument("term", arguments.check_positive),
            Argument("offset", arguments.check_non_negative),
            Argument("max_bytes", arguments.check_positive, 1_048_576),
        ),
        "bytes of the snapshot file, empty past its end; nil if a newer snapshot has replaced it",
        permissions.admin,
    ),
    "leadership_poll": Operation(
        ADMIN,
        (
            Argument("known_term", arguments.check_non_negative, 0),
            Argument("known_leader", arguments.check_non_negative, 0),
            _WAIT_MS,
        ),
        "leader's node ID or 0, term, role of this node; waits until the term or leader differs from "
        "`known_term` or `known_leader`",
        permissions.nothing,
    ),
}
