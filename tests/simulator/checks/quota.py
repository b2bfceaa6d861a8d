"""The quota follows the committed log, and rejects exactly the writes that it should.

- The quota is that of the last `quota_set`. Without any, it is that of the first `quota_init`, or else the default.
- A put fails with NoSpace if and only if the state had reached the quota at the start of its entry, or at an earlier
  change of the quota in that entry. A delete never fails with NoSpace.
- A change of the quota discards neither keys nor history.

`replay.py` checks that all replicas have this quota, including those that were loaded from a snapshot.
"""

from collections import Counter

from danube_raft.errors import NoSpace
from danube_raft.kv.machine import Machine
from danube_raft.wire.client import STATUS_OK
from danube_raft.wire.commands import ARGUMENTS, NAME, SERIAL, SESSION
from danube_raft.wire.entry import KIND_BATCH
from tests.simulator.checks.facts import Violation
from tests.support.kv.payloads import unpack_commands

DEFAULT_QUOTA_BYTES = 2 << 30
QUOTA_COMMANDS = ("quota_set", "quota_init")


def check_quota(committed_entries):
    """Returns coverage counts. The log must contain no alarm, because an alarm also causes NoSpace."""
    machine, stored_quota_bytes, applied_requests, counts = Machine(), None, set(), Counter()
    for entry in committed_entries:
        is_full = machine.quota_used_bytes >= (stored_quota_bytes or DEFAULT_QUOTA_BYTES)
        previous_history = _describe_history(machine)
        results = machine.apply(entry)
        if entry.kind != KIND_BATCH or results is None:
            continue
        commands = unpack_commands(entry.payload)
        for command, (status, _, fields) in zip(commands, results, strict=True):
            name, request = command[NAME], (command[SESSION], command[SERIAL])
            if command[SERIAL] and request in applied_requests:
                continue
            applied_requests.add(request)
            if name == "quota_set":
                stored_quota_bytes = command[ARGUMENTS]
                is_full = fields[1] >= stored_quota_bytes
                counts["quota_changes"] += 1
            elif name == "quota_init":
                # The nodes' settings are ample, so this never fills the store.
                stored_quota_bytes = stored_quota_bytes or command[ARGUMENTS]
            elif name == "put" and status == (STATUS_OK if is_full else NoSpace.code):
                raise Violation(f"a put contradicts the quota: full={is_full} in entry {entry.index}, {command}")
            elif name in ("delete", "delete_prefix") and status == NoSpace.code:
                raise Violation(f"the quota rejected a delete: entry {entry.index}, {command}")
            counts["writes_over_quota"] += status == NoSpace.code
        if machine.quota_bytes != (stored_quota_bytes or DEFAULT_QUOTA_BYTES):
            raise Violation(f"the quota is wrong: {machine.quota_bytes}, not {stored_quota_bytes}, at {entry.index}")
        changes_only_quota = all(command[NAME] in QUOTA_COMMANDS for command in commands)
        if changes_only_quota and _describe_history(machine) != previous_history:
            raise Violation(f"a change of the quota discarded data: entry {entry.index}")
    return counts


def _describe_history(machine):
    history = machine.history
    return history.revision, history.compaction_revision, len(history.records), history.state_bytes
