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
from danube_raft.wire.commands import pack_batch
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

try:
    from danube_raft.wire.commands import to_authenticated_command, to_command
except ImportError:  # release 0.3.0
    from danube_raft.wire.commands import command_of as to_command
    from danube_raft.wire.commands import command_of_key as to_authenticated_command

USERS = ("ann", "bob")
ENTRIES = 3_000


def _admin_write(rng, level):
    user, path = rng.choice(USERS), rng.choice(("/a", "/b", "*"))
    writes = [
        ("user_set", user, (), (path,)),
        ("user_set", user, (path,), (rng.choice(("/a", "/b")),)),
        ("user_key_add", user, "host", user.ljust(40, "x")),
        ("user_key_add", user, "host", user.ljust(40, "x")),
        ("user_remove", user) if rng.random() < 0.2 else ("digest",),
    ]
    if level >= 2:
        writes += [("put", f"/users/{user}", b"1"), ("delete", f"/users/{user}")]
    if level >= 3:
        writes += [
            ("role_add", "role"),
            ("role_grant", "role", b"/a", b"/c", rng.choice(("read", "write", "readwrite"))),
            (rng.choice(("user_grant_role", "user_revoke_role")), user, "role"),
            ("user_set", user, (), ()),
        ]
    return rng.choice(writes)


def _user_write(rng, level, lease):
    key = f"/{rng.choice('ab')}/{rng.randrange(20)}"
    return rng.choice(
        [
            ("lease_grant", 1_000),
            ("put", key, b"1", True, lease),
            ("txn", (), (("put", key, b"2", False, lease),)),
            ("lock", key, lease),
            ("lease_keep_alive", (lease,)),
            ("lease_revoke", lease) if rng.random() < 0.3 else ("lease_list",),
            ("lease_time_to_live", lease, level >= 2),
        ]
    )


def _command(rng, level, serial, lease):
    is_admin = rng.random() < 0.25
    op, *arguments = _admin_write(rng, level) if rng.random() < 0.6 and is_admin else _user_write(rng, level, lease)
    request = client.check(codec.unpack(client.pack_request(op, 1, *arguments, client_id=1, serial=serial)))
    user = rng.choice(USERS)
    key = key_of_user(user) if level >= 2 and rng.random() < 0.5 else user.ljust(40, "x")
    return to_command(request) if is_admin else to_authenticated_command(request, key)


def hash_log(level):
    rng, machine, sha256 = random.Random(level), Machine(), hashlib.sha256()
    members = pack_configuration(Configuration((Member(1, VOTER, "h:1", "h:2"),)))
    machine.apply(Entry(1, 1, KIND_CONFIGURATION, 0, 0, NO_ORIGIN, members))
    for index in range(2, ENTRIES):
        lease = max(1, machine.leases.next_id - rng.randrange(1, 5))
        command = _command(rng, machine.feature_level, index, lease)
        if index == 100:
            command = "raise_feature_level", 0, 0, 0, level
        results = machine.apply(Entry(index, 1, KIND_BATCH, index, index, (1, 1, index), pack_batch([command])))
        sha256.update(codec.pack(results))
        if not index % 100:
            sha256.update(b"".join(encode(machine)))
    assert machine.feature_level == level
    return sha256.hexdigest()


if __name__ == "__main__":
    sys.stdout.write(" ".join(hash_log(int(level)) for level in sys.argv[1:]))
