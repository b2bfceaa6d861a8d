"""No replica applies a write whose access key was revoked earlier in the log.

The check compares the committed log, which names the access key of each command, with the changes that it produces.
Between two changes to a user, only the access keys in the user's record may write, and only if the user has write
permission. All replicas equal the replay (replay.py), so the result holds for each of them.
"""

import json

from danube_raft.wire.arguments import USER_COPIES_PREFIX, USERS_PREFIX
from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.commands import ARGUMENTS, NAME, SESSION, unpack_batch
from danube_raft.wire.entry import KIND_BATCH
from danube_raft.wire.records import KEY, VALUE
from tests.simulator.checks.facts import Violation
from tests.simulator.holders import HELD, USER

RECORDS = (USERS_PREFIX + USER, USER_COPIES_PREFIX + USER)
"""The user's record and its copy. At feature level 1, only the copy exists."""


def check_rights(committed, events):
    """`events` are all changes of the store, in order of revision."""
    keys = {}
    """By key owner: the access key that may currently write."""
    senders = _senders(committed) if any(event[KEY] in RECORDS for event in events) else {}
    for event in events:
        name, value = event[KEY], event[VALUE]
        if name in RECORDS:
            if value is None:
                assert name.startswith(USER_COPIES_PREFIX), "the user stays"
                continue
            user = json.loads(value)
            keys = user["keys"] if user["write"] else {}
        elif has_prefix(name, HELD):
            assert value is not None, "nobody deletes it"
            allowed = keys.get(name.removeprefix(HELD))
            if senders[value] != allowed:
                raise Violation(
                    f"written with key {senders[value]}, while {allowed or 'no key'} had write permission: {event}"
                )


def _senders(committed):
    """By written value: the access key that its command names, or "" if it names none."""
    found = {}
    for entry in committed:
        for command in unpack_batch(entry.payload) if entry.kind == KIND_BATCH else ():
            if command is not None and command[NAME] == "put" and has_prefix(command[ARGUMENTS], HELD):
                session = command[SESSION]
                found[command[ARGUMENTS + 1]] = session[0] if type(session) is tuple else ""
    return found
