"""The recipes work with any codec, default consistency and user."""

from datetime import date

import pytest

from danube_raft import errors
from danube_raft.recipes import Barrier, Semaphore, TaskQueue
from tests.recipes.clients import LIMIT_S, NAME

DAY = date(2030, 1, 31)


class DateCodec:
    """Rejects every other value, including None and empty bytes."""

    def encode(self, value):
        return value.isoformat().encode()

    def decode(self, data):
        return date.fromisoformat(data.decode())


@pytest.mark.parametrize(
    ("options", "value"),
    [({"codec": DateCodec(), "consistency": "stale"}, DAY), ({"raw": True, "consistency": "session"}, b"\xff")],
    ids=["custom", "raw"],
)
def test_recipes_work_with_any_codec_and_consistency(connect, start, caplog, options, value):
    # pytest-xdist cannot transfer a log with the lone surrogate of the handler's error.
    caplog.set_level("CRITICAL", logger="danube_raft.recipes")
    client = connect(**options)
    semaphore = client.create("Semaphore", NAME, 1)
    lock = client.create("ReadWriteLock", NAME)
    barrier = client.create("Barrier", NAME, 2)
    for create_block in (semaphore.slot, lock.writer, barrier.participant):
        holders = [start(create_block()), start(create_block())]
        for holder in holders:
            holder.leave.set()
        assert [holder.result.exception(LIMIT_S) for holder in holders] == [None, None]

    queue = client.create("TaskQueue", NAME)
    task_id = queue.put(value)
    seen = []

    def fail(task):
        seen.append(task.value)
        raise ValueError("\udcff")

    queue.work(fail, stop=lambda: len(seen) == 2, max_attempts=2, retry_delay_ms=1)
    assert [letter.value for letter in queue.dead_letters()] == [value]
    assert queue.requeue(task_id)
    queue.work(fail, stop=lambda: len(seen) == 3)
    assert seen == [value] * 3


def test_users_need_only_permissions_below_the_name(danube_secure_cluster, pool):
    def connect(user):
        key_file = danube_secure_cluster.add_user(user, read=f"{NAME}/", write=f"{NAME}/")
        return danube_secure_cluster.store(key_file=key_file)

    def take_part(store):
        with Barrier(store, NAME, 2).participant(wait_ms=10_000), Semaphore(store, NAME, 1).slot():
            TaskQueue(store, NAME).put("task")

    def fail(task):
        seen.append(task.attempt)
        raise ValueError

    with connect("ann") as ann, connect("bob") as bob:
        list(pool.map(take_part, [ann, bob], timeout=LIMIT_S))
        seen = []
        TaskQueue(ann, NAME).work(fail, stop=lambda: len(seen) == 1, max_attempts=2, retry_delay_ms=1)
        TaskQueue(bob, NAME).work(fail, stop=lambda: len(seen) == 4, max_attempts=2, retry_delay_ms=1)
        assert len(TaskQueue(ann, NAME).dead_letters()) == 2
        with pytest.raises(errors.PermissionDenied):
            TaskQueue(ann, "/other").work(fail)
