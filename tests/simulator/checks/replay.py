"""An independent replay of the committed log explains every replica and every read.

- Every node's state is bit-for-bit equal to the replayed state at the same index (Raft paper, state machine safety).
- Every read, at any consistency level, returns its key exactly as it was at the requested revision or, if none was
  requested, at the revision of the response. No client reads uncommitted data.
"""

from danube_raft.kv.machine import Machine
from tests.simulator.checks.facts import Violation
from tests.simulator.digest import state_digest
from tests.simulator.history import OK


def replay(committed_entries, revisions=None, archive=None, sessions=None):
    """Return a state machine that has applied the committed log.

    `revisions` receives the store's revision at every index, and `archive` all changes and compactions. `sessions` is
    the session table to use.
    """
    machine = Machine()
    if sessions is not None:
        machine.sessions = sessions
    store_history = machine.history
    if archive is not None:
        archive.attach(store_history)
    if revisions is not None:
        revisions.append(store_history.revision)
    for entry in committed_entries:
        compaction_revision = store_history.compaction_revision
        machine.apply(entry)
        if revisions is not None:
            revisions.append(store_history.revision)
        if archive is not None and store_history.compaction_revision > compaction_revision:
            archive.record_compaction(store_history.compaction_revision)
    if archive is not None:
        archive.collect_new_events()
    return machine


def check_reads(operations, archive):
    """`archive` is the history of the whole committed log."""
    for operation in operations:
        if operation.kind == "get" and operation.outcome == OK:
            record = operation.result[0]
            if operation.revision > archive.revision:
                raise Violation(f"a response from a revision that is not committed: {operation}")
            read_revision = operation.revision if operation.requested_revision is None else operation.requested_revision
            expected_record = archive.record_at(operation.key, read_revision)
            if record != expected_record:
                raise Violation(f"at revision {read_revision} the key was {expected_record}: {operation}")


def check_replicas(machines, reference_machine):
    """Every replica has the same applied index and the same state as `reference_machine`."""
    expected_digest = state_digest(reference_machine)
    for node, machine in machines.items():
        if machine.applied_index != reference_machine.applied_index:
            raise Violation(
                f"node {node} has applied {machine.applied_index} of {reference_machine.applied_index} "
                "committed entries"
            )
        if state_digest(machine) != expected_digest:
            raise Violation(f"the state of node {node} differs from the replayed log")
