"""No replica applies a write whose access key was revoked earlier in the log.

The check compares the committed log, which names the access key of each command, with the changes that it produces.
Between two changes to a user, only the access keys in the user's record may write, and only if the user has write
permission. All replicas equal the replay (replay.py), so the result holds for each of them.
"""

import json

from danube_raft.wire.arguments import LEGACY_USERS_PREFIX, USERS_PREFIX
from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.commands import ARGUMENTS, NAME, SESSION
from danube_raft.wire.entry import KIND_BATCH
from danube_raft.wire.records import KEY, VALUE
from tests.simulator.checks.facts import Violation
from tests.simulator.revocation_workload import REVOKED_USER, REVOKED_USER_KEY_PREFIX
from tests.support.kv.payloads import unpack_commands

USER_RECORD_KEYS = (USERS_PREFIX + REVOKED_USER, LEGACY_USERS_PREFIX + REVOKED_USER)
"""The user's record and its copy. At feature level 1, only the copy exists."""


def check_revocations(committed_entries, events):
    """`events` are all changes of the store, in order of revision."""
    permitted_access_keys = {}
    """By key owner: the access key that may currently write."""
    access_key_by_written_value = (
        _map_values_to_writer_keys(committed_entries) if any(event[KEY] in USER_RECORD_KEYS for event in events) else {}
    )
    for event in events:
        store_key, value = event[KEY], event[VALUE]
        if store_key in USER_RECORD_KEYS:
            if value is None:
                assert store_key.startswith(LEGACY_USERS_PREFIX), "the workload never deletes the user"
                continue
            user = json.loads(value)
            permitted_access_keys = user["keys"] if user["write"] else {}
        elif has_prefix(store_key, REVOKED_USER_KEY_PREFIX):
            assert value is not None, "the workload never deletes these keys"
            permitted_access_key = permitted_access_keys.get(store_key.removeprefix(REVOKED_USER_KEY_PREFIX))
            if access_key_by_written_value[value] != permitted_access_key:
                raise Violation(
                    f"written with key {access_key_by_written_value[value]}, "
                    f"while {permitted_access_key or 'no key'} had "
                    f"write permission: {event}"
                )


def _map_values_to_writer_keys(committed_entries):
    """By written value: the access key that its command names, or "" if it names none."""
    access_keys = {}
    for entry in committed_entries:
        for command in unpack_commands(entry.payload) if entry.kind == KIND_BATCH else ():
            if (
                command is not None
                and command[NAME] == "put"
                and has_prefix(command[ARGUMENTS], REVOKED_USER_KEY_PREFIX)
            ):
                session = command[SESSION]
                access_keys[command[ARGUMENTS + 1]] = session[0] if type(session) is tuple else ""
    return access_keys
