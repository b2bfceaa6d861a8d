"""Applies a seeded log at a feature level, and prints a hash of all results and states. Runs with 0.3.0 too.

    python seeded_log.py LEVEL...

Users with access keys, certificates and roles use leases while their permissions change.
"""

import hashlib
import random
import sys

from danube_raft.kv.machine import Machine
from danube_raft.kv.snapshot import encode
from danube_raft.kv.users import key_of_user
from danube_raft.wire import client, codec
from danube_raft.wire.commands import command_of, command_of_key, pack_batch
from danube_raft.wire.entry import (
    KIND_BATCH,
    KIND_CONFIGURATION,
    NO_ORIGIN,
    VOTER,
    Configuration,
    Entry,
    Member,
    pack_configuration,
)

USERS = ("ann", "bob")
ENTRIES = 3_000


def _admin_write(source, level):
    user, path = source.choice(USERS), source.choice(("/a", "/b", "*"))
    writes = [
        ("user_set", user, (), (path,)),
        ("user_set", user, (path,), (source.choice(("/a", "/b")),)),
        ("user_key_add", user, "host", user.ljust(40, "x")),
        ("user_key_add", user, "host", user.ljust(40, "x")),
        ("user_remove", user) if source.random() < 0.2 else ("digest",),
    ]
    if level >= 2:
        writes += [("put", f"/users/{user}", b"1"), ("delete", f"/users/{user}")]
    if level >= 3:
        writes += [
            ("role_add", "role"),
            ("role_grant", "role", b"/a", b"/c", source.choice(("read", "write", "readwrite"))),
            (source.choice(("user_grant_role", "user_revoke_role")), user, "role"),
            ("user_set", user, (), ()),
        ]
    return source.choice(writes)


def _user_write(source, level, lease):
    key = f"/{source.choice('ab')}/{source.randrange(20)}"
    return source.choice(
        [
            ("lease_grant", 1_000),
            ("put", key, b"1", True, lease),
            ("txn", (), (("put", key, b"2", False, lease),)),
            ("lock", key, lease),
            ("lease_keep_alive", (lease,)),
            ("lease_revoke", lease) if source.random() < 0.3 else ("lease_list",),
            ("lease_time_to_live", lease, level >= 2),
        ]
    )


def _command(source, level, serial, lease):
    is_admin = source.random() < 0.25
    op, *arguments = (
        _admin_write(source, level) if source.random() < 0.6 and is_admin else _user_write(source, level, lease)
    )
    request = client.check(codec.unpack(client.pack_request(op, 1, *arguments, client_id=1, serial=serial)))
    user = source.choice(USERS)
    key = key_of_user(user) if level >= 2 and source.random() < 0.5 else user.ljust(40, "x")
    return command_of(request) if is_admin else command_of_key(request, key)


def hash_log(level):
    source, machine, found = random.Random(level), Machine(), hashlib.sha256()
    members = pack_configuration(Configuration((Member(1, VOTER, "h:1", "h:2"),)))
    machine.apply(Entry(1, 1, KIND_CONFIGURATION, 0, 0, NO_ORIGIN, members))
    for index in range(2, ENTRIES):
        lease = max(1, machine.leases.next_id - source.randrange(1, 5))
        command = _command(source, machine.feature_level, index, lease)
        if index == 100:
            command = "raise_feature_level", 0, 0, 0, level
        results = machine.apply(Entry(index, 1, KIND_BATCH, index, index, (1, 1, index), pack_batch([command])))
        found.update(codec.pack(results))
        if not index % 100:
            found.update(b"".join(encode(machine)))
    assert machine.feature_level == level
    return found.hexdigest()


if __name__ == "__main__":
    sys.stdout.write(" ".join(hash_log(int(level)) for level in sys.argv[1:]))
