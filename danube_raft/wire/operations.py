"""All operations of the client protocol: kind, arguments with their checks, result, and needed rights of each.

New arguments come last and have defaults, so that an older client may leave them out. The table in docs/protocol.md
is made from this one, and a test compares them.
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

_REVISION = Argument("revision", arguments.optional_positive, None)
_PAGE = (
    LIMIT,
    Argument("token", arguments.token, None),
    _REVISION,
)
_PREFIXES = Argument("prefixes", arguments.prefixes)
_EVENTS = (
    PREV,
    KEYS_ONLY,
    Argument("puts", arguments.flag, True),
    Argument("deletes", arguments.flag, True),
    Argument("latest", arguments.flag, False),
)
_STREAM = (
    Argument("from_revision", arguments.optional_positive, None),
    Argument("credit_bytes", arguments.natural, WATCH_CREDIT_BYTES),
    *_EVENTS,
)
_WATCH = Argument("watch", arguments.natural)
_WAIT_MS = Argument("wait_ms", arguments.natural, 0)
_TTL = Argument("ttl_ms", arguments.positive)
_LEASE = Argument("lease", arguments.lease)
_USER = Argument("name", arguments.user_name)
_HOLDER = Argument("holder", arguments.user_name)
_NAME = Argument("name", arguments.any_name)
_ANY_NAME = Argument("name", arguments.name_or_empty, "")
_ROLE = Argument("role", arguments.any_name)
_PASSWORD = (Argument("password_hash", arguments.password_hash), Argument("secret", arguments.secret))
_PERMITTED = (Argument("key", arguments.permission_bound), Argument("range_end", arguments.permission_bound))
_INDEX = Argument("index", arguments.natural, 0)

POLLS = frozenset(("watch_poll", "leadership_poll"))
"""Operations that wait on purpose, until something changes."""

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
        "mod_revision, version, previous record or nil, whether it was only renewed",
        permissions.change_key,
    ),
    "delete": STEPS["delete"],
    "delete_prefix": STEPS["delete_prefix"],
    "compare_and_swap": Operation(
        WRITE,
        (
            KEY,
            Argument("expected", arguments.expected),
            Argument("new", arguments.binary),
            Argument("ttl_ms", arguments.optional_positive, None),
        ),
        "whether it was swapped, mod_revision, version, current record where it was not swapped or nil",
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
        "whether all conditions held, result of each step of that branch. In the answer to a repeated write the results may be nil: "
        "they were too large to be kept",
        transactions.needed,
    ),
    "lease_grant": Operation(
        WRITE,
        (_TTL, Argument("id", arguments.lease_or_none, 0)),
        "id of the lease: this one, or without it the next free one",
        permissions.write_anything,
        added=1,
    ),
    "lease_keep_alive": Operation(
        WRITE,
        (Argument("leases", arguments.leases),),
        "ttl_ms of each lease, which counts from now on; 0: there is no such lease",
        permissions.write_anything,
        repeatable=True,
    ),
    "lease_revoke": Operation(WRITE, (_LEASE,), "number of keys removed", permissions.write_anything),
    "lease_time_to_live": Operation(
        WRITE,
        (_LEASE, Argument("keys", arguments.flag, False)),
        "ttl_ms, milliseconds left, number of its keys, and with `keys` the keys",
        permissions.write_anything,
        repeatable=True,
        added=1,
    ),
    "lease_list": Operation(
        WRITE,
        (Argument("first", arguments.lease_or_none, 0),),
        "[lease, ttl_ms, milliseconds left, number of its keys] of the next leases from this id on, none after the last; ids from 2^53 on only if `first` is one of them",
        permissions.write_anything,
        repeatable=True,
    ),
    "lock": Operation(
        WRITE,
        (
            Argument("name", arguments.lock),
            _LEASE,
            _WAIT_MS,
            Argument("value", arguments.binary, b""),
            Argument("seen", arguments.natural, 0),
        ),
        "fencing token, number of those that come first: 0 if the lock is held",
        permissions.write_lock,
        repeatable=True,
    ),
    "compact": Operation(
        WRITE,
        (Argument("revision", arguments.positive), Argument("strict", arguments.flag, False)),
        "compaction revision. With `strict`, the present compaction revision is rejected as `Compacted`",
        permissions.admin,
        added=1,
    ),
    "alarm": Operation(
        WRITE,
        (
            Argument("member", arguments.member),
            Argument("kind", arguments.one_of(arguments.NO_SPACE_ALARM, arguments.CORRUPT_ALARM)),
            Argument("active", arguments.flag),
        ),
        "whether the alarm has changed. `nospace` blocks writes that need space, and `corrupt` blocks all writes of keys and leases",
        permissions.admin,
    ),
    "digest": Operation(
        WRITE,
        (),
        "index of the log at which every node hashes its state; digest_reports returns the hashes. A node that is already hashing returns the index of that digest",
        permissions.admin,
    ),
    "user_set": Operation(
        WRITE,
        (
            _USER,
            Argument("read", arguments.paths),
            Argument("write", arguments.paths),
            Argument("admin", arguments.flag, False),
        ),
        "mod_revision of the user's record",
        permissions.admin,
    ),
    "user_remove": Operation(WRITE, (_NAME,), "number removed", permissions.admin),
    "user_key_add": Operation(
        WRITE,
        (_USER, _HOLDER, Argument("key", arguments.public_key)),
        "mod_revision of the user's record",
        permissions.admin,
    ),
    "user_key_remove": Operation(WRITE, (_USER, _HOLDER), "number removed", permissions.admin),
    "user_create": Operation(
        WRITE, (_NAME, *_PASSWORD), "nothing. Fails if the user exists", permissions.admin
    ),
    "user_password": Operation(
        WRITE, (_NAME, *_PASSWORD), "nothing. The user's tokens become invalid", permissions.admin
    ),
    "user_grant_role": Operation(WRITE, (_NAME, _ROLE), "nothing", permissions.admin),
    "user_revoke_role": Operation(WRITE, (_NAME, _ROLE), "nothing", permissions.admin),
    "role_add": Operation(WRITE, (_ROLE,), "nothing", permissions.admin),
    "role_remove": Operation(WRITE, (_ROLE,), "nothing. Its users lose the role", permissions.admin),
    "role_grant": Operation(
        WRITE,
        (_ROLE, *_PERMITTED, Argument("access", arguments.one_of(*arguments.ACCESSES))),
        "nothing. As in etcd, an empty `range_end` means the one key, and a zero byte means no end",
        permissions.admin,
    ),
    "role_revoke": Operation(WRITE, (_ROLE, *_PERMITTED), "nothing", permissions.admin),
    "auth_enable": Operation(
        WRITE, (), "nothing. The etcd port requires credentials from now on", permissions.admin
    ),
    "auth_disable": Operation(WRITE, (), "nothing", permissions.admin),
    "expire": Operation(
        INTERNAL,
        (Argument("leases", arguments.pairs),),
        "number of leases that had expired",
        permissions.node,
    ),
    "digest_report": Operation(
        INTERNAL,
        (
            Argument("index", arguments.positive),
            Argument("format", arguments.natural),
            Argument("sha256", arguments.sha256),
            Argument("feature_level", arguments.positive),
        ),
        "nothing",
        permissions.node,
    ),
    "announce": Operation(
        INTERNAL,
        (Argument("etcd_url", arguments.text), Argument("exposed", arguments.flag, False)),
        "nothing. Where etcd's clients find the node that sends this (empty: nowhere), and whether other hosts reach it without an access key",
        permissions.node,
        added=1,
    ),
    "raise_feature_level": Operation(
        INTERNAL, (Argument("level", arguments.positive),), "nothing", permissions.node
    ),
    "get": Operation(
        READ, (Argument("key", arguments.key), _REVISION, WATCHABLE), "record or nil", permissions.read_key
    ),
    "read_txn": Operation(
        READ,
        (
            Argument("compare", transactions.conditions),
            Argument("then", transactions.reads),
            Argument("else", transactions.reads, ()),
        ),
        "as txn, for steps that only read. It is served like any other read",
        transactions.needed_to_read,
    ),
    "range": Operation(
        READ,
        (
            Argument("prefix", arguments.prefix, ""),
            *_PAGE,
            KEYS_ONLY,
            Argument("count_only", arguments.flag, False),
            Argument("reverse", arguments.flag, False),
            START,
            END,
            Argument("total", arguments.flag, False),
            WATCHABLE,
        ),
        "records, continue token or nil, revision of the page, number of keys in the page; with `total` also the number of keys in the "
        "whole range, or nil if more than 200,000 events follow that revision",
        permissions.read_range,
    ),
    "get_children": Operation(
        READ,
        (Argument("path", arguments.key), *_PAGE),
        "keys, continue token or nil, revision of the page",
        permissions.read_children,
    ),
    "get_bulk": Operation(
        READ,
        (Argument("prefix", arguments.prefix), *_PAGE),
        "[key, value, version] of each match, continue token or nil, revision of the page",
        permissions.read_prefix,
    ),
    "user_list": Operation(
        READ,
        (_ANY_NAME,),
        "map by name, of all users or of the named one: admin, keys, read, write, roles, has_password. Any user may name itself",
        permissions.admin_unless_named,
    ),
    "role_list": Operation(
        READ,
        (_ANY_NAME,),
        "map by name, of all roles or of the named one: [key, range_end, access] of each permission. Any user may name its own roles",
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
        "stream of [0, events, last revision in them, whether more of that revision follows] and [1, revision]: "
        "all up to it was delivered",
        permissions.read_prefixes,
    ),
    "watch_key": Operation(
        WATCH, (KEY, *_STREAM), "as watch, for this key and none that begins with it", permissions.read_key
    ),
    "watch_range": Operation(
        WATCH,
        (Argument("start", arguments.bound), Argument("end", arguments.optional(arguments.bound)), *_STREAM),
        "as watch, for the keys from `start` on and below `end`; nil: no end",
        permissions.read_span,
    ),
    "watch_credit": Operation(
        WATCH,
        (_WATCH, Argument("credit_bytes", arguments.natural, 0)),
        "no reply; keeps the watch alive",
        permissions.nothing,
    ),
    "watch_cancel": Operation(WATCH, (_WATCH,), "nothing", permissions.nothing),
    "watch_progress": Operation(WATCH, (_WATCH,), "a progress frame on the stream", permissions.nothing),
    "watch_positions": Operation(
        WATCH,
        (Argument("watches", arguments.watches),),
        "for each watch the revision up to which it was sent all events, or nil if it is unknown; needs no leader",
        permissions.nothing,
    ),
    "watch_poll": Operation(
        WATCH,
        (_PREFIXES, Argument("after_revision", arguments.natural), _WAIT_MS, *_EVENTS),
        "events, after_revision for the next request, whether more events wait already",
        permissions.read_prefixes,
    ),
    "status": Operation(ADMIN, (), "map of the node's state", permissions.nothing),
    "diagnostics": Operation(
        ADMIN,
        (),
        "map: the last minutes of this node, its last elections and restarts, its round trips, backups, memory and descriptors",
        permissions.admin,
    ),
    "usage": Operation(
        ADMIN,
        (),
        "map: the load of the last seconds by client and by prefix, and the slowest requests. The first request starts the counting. Above 20 requests per second, counts are estimated from a sample",
        permissions.admin,
    ),
    "lock_list": Operation(
        ADMIN,
        (Argument("prefix", arguments.prefix, ""),),
        "[name, record of the holder, milliseconds left of its lease, number of those that wait] of each lock, and whether that is all",
        permissions.read_prefix,
    ),
    "whoami": Operation(
        ADMIN,
        (),
        "map: user, holder, admin, the paths that it may read and write, roles with their permissions if it has any, and client_port: the public keys of these ports",
        permissions.nothing,
    ),
    "members": Operation(
        ADMIN,
        (),
        "list of maps, one per member, and whether they are as the leader knows them",
        permissions.nothing,
    ),
    "member_history": Operation(
        ADMIN,
        (),
        "list of the last changes of the members: [wall clock in ms, action, node id, address, reason], the newest last",
        permissions.nothing,
    ),
    "change_members": Operation(
        ADMIN,
        (
            Argument("action", arguments.one_of(*arguments.ACTIONS)),
            Argument("node", arguments.text, ""),
            Argument("learner", arguments.flag, False),
            Argument("replace", arguments.text, ""),
            Argument("force", arguments.flag, False),
        ),
        "map: node_id, raft_addr, done, and while it is not done: waiting (what for, as text), entries and bytes to go or nil. "
        "Repeat the request until it is done. After add, the kind of the member: voter or learner",
        permissions.admin,
    ),
    "digest_reports": Operation(
        ADMIN,
        (_INDEX,),
        "index of the digest (0 requests the newest), and [node id, format, SHA-256] of each node whose report this node "
        "has received since it started",
        permissions.admin,
    ),
    "snapshot_take": Operation(
        ADMIN,
        (_INDEX,),
        "requested index (0: the applied index), and [index, term, size in bytes, SHA-256] of a snapshot that reaches it, "
        "or nil: repeat the request",
        permissions.admin,
    ),
    "snapshot_chunk": Operation(
        ADMIN,
        (
            Argument("index", arguments.positive),
            Argument("term", arguments.positive),
            Argument("offset", arguments.natural),
            Argument("max_bytes", arguments.positive, 1_048_576),
        ),
        "bytes of that snapshot's file, none after its end; nil: a newer snapshot has replaced it",
        permissions.admin,
    ),
    "leadership_poll": Operation(
        ADMIN,
        (
            Argument("known_term", arguments.natural, 0),
            Argument("known_leader", arguments.natural, 0),
            _WAIT_MS,
        ),
        "leader's node id or 0, term, role of this node; waits until term or leader differ from the known ones",
        permissions.nothing,
    ),
}
