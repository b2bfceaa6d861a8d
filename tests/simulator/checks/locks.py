"""A lock has at most one holder at a time, and waiters acquire it in FIFO order.

A lock's queue consists of the keys `NAME/LEASE`. The oldest key belongs to the holder, and its create_revision is the
fencing token.

- No other client acquires the lock while the holder's key exists. Fencing tokens strictly increase from holder to
  holder.
- The token and queue position in a response match the queue at the revision of that response.
- A fenced write is applied only while the writer holds the lock. A former holder's write has no effect, however long
  that client was paused.
- Each transmission of a lock request creates its queue key at most once. A request that is still pending after its
  client has given up and deleted the key therefore never acquires the lock.
"""

from collections import Counter, defaultdict

from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.records import CREATE_REVISION, KEY, MOD_REVISION, VALUE, VERSION
from tests.simulator.broker_workload import FENCED_PREFIX, LOCKS_PREFIX
from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK


def check_locks(operations, event_archive):
    """`event_archive` is the history of the whole committed log."""
    requests = [operation for operation in operations if operation.kind == "lock"]
    lock_events = [event for event in event_archive.events if has_prefix(event[KEY], (LOCKS_PREFIX, FENCED_PREFIX))]
    _check_queue_key_creations(requests, lock_events)
    responses = sorted(
        (operation for operation in requests if operation.outcome == OK), key=lambda operation: operation.revision
    )
    wait_queue_by_lock = defaultdict(list)
    for event in lock_events:
        while responses and responses[0].revision < event[MOD_REVISION]:
            _check_token_and_queue_position(responses.pop(0), wait_queue_by_lock)
        if has_prefix(event[KEY], LOCKS_PREFIX):
            _update_queue(wait_queue_by_lock[event[KEY].rpartition("/")[0]], event)
        else:
            _check_fenced_write(event, wait_queue_by_lock[event[KEY].replace(FENCED_PREFIX, LOCKS_PREFIX)])
    for response in responses:
        _check_token_and_queue_position(response, wait_queue_by_lock)


def _check_queue_key_creations(requests, changes):
    attempts_by_queue_key = Counter()
    for request in requests:
        attempts_by_queue_key[f"{request.args[0]}/{request.args[1]}"] += request.attempts
    queue_key_creation_counts = Counter(
        event[KEY] for event in changes if has_prefix(event[KEY], LOCKS_PREFIX) and event[VERSION] == 1
    )
    for key, creation_count in queue_key_creation_counts.items():
        if creation_count > attempts_by_queue_key[key]:
            raise Violation(
                f"{key} entered the queue {creation_count} times, for {attempts_by_queue_key[key]} requests"
            )


def _update_queue(queue, event):
    previous_holder = queue[0] if queue else (0, "")
    if event[VALUE] is None:
        queue.remove(next(waiter for waiter in queue if waiter[1] == event[KEY]))
    elif event[VERSION] == 1:
        queue.append((event[CREATE_REVISION], event[KEY]))
        queue.sort()
    if queue and queue[0] != previous_holder and (previous_holder in queue or queue[0][0] <= previous_holder[0]):
        raise Violation(f"{queue[0]} takes the lock after {previous_holder}, out of order: {event}")


def _check_token_and_queue_position(response, queues):
    name, lease, *_ = response.args
    fencing_token, queue_position = response.result
    queue = queues[name]
    if queue[queue_position : queue_position + 1] != [(fencing_token, f"{name}/{lease}")]:
        raise Violation(f"the queue was {queue}: {response}")


def _check_fenced_write(event, queue):
    value = event[VALUE]
    assert value is not None, "the workload never deletes a fenced key"
    fencing_token = int(value.partition(b" ")[0])
    if [waiter[0] for waiter in queue[:1]] != [fencing_token]:
        raise Violation(f"written with token {fencing_token}, while the queue was {queue}: {event}")
