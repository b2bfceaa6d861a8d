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
from tests.simulator.brokers import FENCED, LOCKS
from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK


def check_locks(operations, archive):
    """`archive` is the history of the whole committed log."""
    requests = [each for each in operations if each.kind == "lock"]
    changes = [event for event in archive.events if has_prefix(event[KEY], (LOCKS, FENCED))]
    _check_requests(requests, changes)
    answers = sorted((each for each in requests if each.outcome == OK), key=lambda each: each.revision)
    queues = defaultdict(list)
    for event in changes:
        while answers and answers[0].revision < event[MOD_REVISION]:
            _check_answer(answers.pop(0), queues)
        if has_prefix(event[KEY], LOCKS):
            _change(queues[event[KEY].rpartition("/")[0]], event)
        else:
            _check_writer(event, queues[event[KEY].replace(FENCED, LOCKS)])
    for answer in answers:
        _check_answer(answer, queues)


def _check_requests(requests, changes):
    sent = Counter()
    for request in requests:
        sent[f"{request.args[0]}/{request.args[1]}"] += request.attempts
    made = Counter(event[KEY] for event in changes if has_prefix(event[KEY], LOCKS) and event[VERSION] == 1)
    for key, times in made.items():
        if times > sent[key]:
            raise Violation(f"{key} entered the queue {times} times, for {sent[key]} requests")


def _change(queue, event):
    before = queue[0] if queue else (0, "")
    if event[VALUE] is None:
        queue.remove(next(place for place in queue if place[1] == event[KEY]))
    elif event[VERSION] == 1:
        queue.append((event[CREATE_REVISION], event[KEY]))
        queue.sort()
    if queue and queue[0] != before and (before in queue or queue[0][0] <= before[0]):
        raise Violation(f"{queue[0]} takes the lock after {before}, out of order: {event}")


def _check_answer(answer, queues):
    name, lease, *_ = answer.args
    token, ahead = answer.result
    queue = queues[name]
    if queue[ahead : ahead + 1] != [(token, f"{name}/{lease}")]:
        raise Violation(f"the queue was {queue}: {answer}")


def _check_writer(event, queue):
    value = event[VALUE]
    assert value is not None, "nobody deletes it"
    token = int(value.partition(b" ")[0])
    if [place[0] for place in queue[:1]] != [token]:
        raise Violation(f"written with token {token}, while the queue was {queue}: {event}")
