"""The task queue."""

import asyncio
import random
import threading
from collections import Counter
from contextlib import contextmanager

import pytest

from danube_raft import AsyncMetadataStore, Key, errors, when
from danube_raft.recipes import AsyncTaskQueue, TaskQueue
from danube_raft.recipes.aio import task_queue as async_task_queue
from danube_raft.recipes.aio import worker as async_worker
from danube_raft.recipes.sync import task_queue, worker
from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES
from tests.recipes.clients import LIMIT_S, NAME, SHORT_TTL_MS, inject_compaction, intercept_txns
from tests.support.nodes.real_node import until
from tests.support.suite.seeds import series

IDLE_PREFIX = f"{NAME}/.queue/idle/"
CLAIMS_PREFIX = f"{NAME}/.queue/claims/"


@pytest.fixture(autouse=True)
def short_outage_pause(monkeypatch):
    for module in (task_queue, worker, async_task_queue, async_worker):
        monkeypatch.setattr(module, "OUTAGE_PAUSE_MS", 1)


@pytest.fixture
def queue(client):
    return client.create("TaskQueue", NAME)


@contextmanager
def run_workers(pool, queue, handler, count=1, **options):
    stop = threading.Event()
    workers = [pool.submit(queue.work, handler, stop=stop.is_set, **options) for _ in range(count)]
    try:
        yield
        assert not any(worker.done() for worker in workers)
    finally:
        stop.set()
        for worker in workers:
            worker.result(LIMIT_S)


def drain(pool, queue, handler, count=1, **options):
    with run_workers(pool, queue, handler, count, **options):
        until(lambda: queue.count() == 0, "an empty queue")


def fail(task):
    raise ValueError(f"attempt {task.attempt}")


def test_tasks_run_in_order_and_leave_no_keys(danube_store, queue, pool):
    task_ids = [queue.put({"number": number}) for number in range(12)]
    assert queue.count() == 12
    seen = []
    drain(pool, queue, lambda task: seen.append((task.id, task.value, task.attempt)))
    assert seen == [(task_id, {"number": number}, 1) for number, task_id in enumerate(task_ids)]
    assert danube_store.keys() == []


def test_stop_is_honored_during_a_backlog(queue):
    for number in range(10):
        queue.put(number)
    seen = []
    queue.work(lambda task: seen.append((task.value, task.attempt)), stop=lambda: len(seen) == 3)
    assert queue.count() == 7
    queue.work(lambda task: seen.append((task.value, task.attempt)), stop=lambda: len(seen) == 4)
    assert seen == [(0, 1), (1, 1), (2, 1), (3, 1)]


def test_failed_task_waits_for_its_retry_while_others_run(danube_store, queue, pool, caplog):
    task_id = queue.put("bad")
    queue.put("good")
    seen = []

    def handle(task):
        seen.append(task.value)
        if task.value == "bad":
            fail(task)

    with run_workers(pool, queue, handle, retry_delay_ms=60_000):
        until(lambda: queue.count() == 1, "the good task")
        assert seen == ["bad", "good"]
        (delay,) = danube_store.get_prefix(f"{NAME}/.queue/delays/")
        assert danube_store.lease_time_to_live(delay.lease).ttl_ms == 60_000
        danube_store.delete(delay.key)
        until(lambda: len(seen) == 3, "the retry")
    assert f"the task {task_id} failed in attempt 1 of 3" in caplog.text


def test_dead_letter_can_be_requeued_or_discarded(danube_store, queue, pool):
    first_id, second_id = queue.put("first"), queue.put("second")
    drain(pool, queue, fail, retry_delay_ms=10)
    assert [(letter.id, letter.value, letter.error) for letter in queue.dead_letters()] == [
        (first_id, "first", "ValueError: attempt 3"),
        (second_id, "second", "ValueError: attempt 3"),
    ]
    assert queue.dead_letters(limit=1) == queue.dead_letters()[:1]

    assert [queue.requeue(first_id), queue.requeue(first_id), queue.discard(first_id)] == [True, False, False]
    assert [queue.discard(second_id), queue.discard(second_id), queue.requeue(second_id)] == [True, False, False]
    seen = []
    drain(pool, queue, lambda task: seen.append((task.id, task.value, task.attempt)))
    assert seen == [(first_id, "first", 1)]
    until(lambda: danube_store.keys() == [], "the last delay to expire")


def test_undecodable_task_becomes_a_dead_letter(connect, queue, pool):
    raw_queue = connect(raw=True).create("TaskQueue", NAME)
    raw_queue.put(b"\xff")
    drain(pool, queue, lambda task: task.value, max_attempts=1)
    (letter,) = raw_queue.dead_letters()
    assert letter.value == b"\xff"
    assert "is not JSON" in letter.error


def test_task_too_large_for_a_dead_letter_blocks_no_other_task(connect, pool, caplog):
    queue = connect(raw=True).create("TaskQueue", NAME)
    queue.put(bytes(DEFAULT_MAX_REQUEST_BYTES - 200))
    queue.put(b"small")
    with run_workers(pool, queue, fail, max_attempts=1, retry_delay_ms=60_000):
        assert [letter.value for letter in until(queue.dead_letters, "a dead letter")] == [b"small"]
    assert queue.count() == 1
    assert "is too large for a dead letter" in caplog.text


def test_task_of_crashed_worker_moves_to_another_worker(danube_store, connect, queue, pool):
    victim = connect()
    attempts = []
    resume = threading.Event()

    def hang(task):
        attempts.append(task)
        resume.wait(LIMIT_S)

    queue.put("task")
    crashed = pool.submit(victim.create("TaskQueue", NAME).work, hang, ttl_ms=SHORT_TTL_MS)
    until(lambda: attempts, "the first attempt")
    assert danube_store.txn(when(attempts[0].fence))
    victim.crash()

    def check_fences(task):
        attempts.append([task.attempt, *[danube_store.txn(when(each.fence)).held for each in (attempts[0], task)]])

    drain(pool, queue, check_fences)
    assert attempts[1:] == [[2, False, True]]
    with pytest.raises(errors.LeaseNotFound):
        attempts[0].check()
    resume.set()
    assert "closed" in str(crashed.exception(LIMIT_S))


def test_idle_worker_outlasts_a_compaction_and_the_loss_of_its_lease(danube_store, queue, pool, monkeypatch):
    compacted = inject_compaction(monkeypatch)
    seen = []
    with run_workers(pool, queue, lambda task: seen.append(task.attempt)):
        assert compacted.wait(LIMIT_S)
        (idle,) = danube_store.get_prefix(IDLE_PREFIX)
        danube_store.lease_revoke(idle.lease)
        queue.put("task")
        until(lambda: queue.count() == 0, "an empty queue")
    assert seen == [1]


def test_worker_with_an_outdated_state_cannot_claim_a_running_task(danube_store, connect, queue, pool):
    def let_other_worker_claim_first():
        sent.append("txn")
        if len(sent) == 2:
            danube_store.delete_prefix(IDLE_PREFIX)
            others.append(pool.submit(TaskQueue(danube_store, NAME).work, hang, stop=resume.is_set))
            until(lambda: attempts, "the first attempt")

    def hang(task):
        attempts.append(task.attempt)
        assert resume.wait(LIMIT_S)

    sent, attempts, others, resume = [], [], [], threading.Event()
    queue.put("task")
    slow_queue = connect(intercept_txns(let_other_worker_claim_first)).create("TaskQueue", NAME)
    slow_queue.work(lambda task: attempts.append(task.attempt), stop=lambda: len(sent) > 2)
    resume.set()
    others[0].result(LIMIT_S)
    assert (attempts, queue.count()) == ([1], 0)


def test_complete_applies_its_steps_once(danube_store, queue, pool):
    queue.put("task")
    results = []

    def complete_twice(task):
        results.append(task.complete(Key("/result").put(1)).held)
        with pytest.raises(errors.LeaseNotFound) as rejection:
            task.complete(Key("/result").put(2))
        raise rejection.value

    drain(pool, queue, complete_twice, max_attempts=1)
    assert results == [True]
    assert [(record.key, record.value) for record in danube_store.get_prefix("")] == [("/result", 1)]


@pytest.mark.parametrize("nested_name", ["tenant1", "tasks", "dead"])
def test_queue_is_independent_of_a_nested_name(client, queue, pool, nested_name):
    nested_queue = client.create("TaskQueue", f"{NAME}/{nested_name}")
    nested_queue.put("nested")
    queue.put("own")
    seen = []
    drain(pool, queue, lambda task: seen.append(task.value))
    assert (seen, nested_queue.count(), queue.dead_letters()) == (["own"], 1, [])


def test_synchronous_queue_does_not_complete_a_task_for_an_async_handler(danube_store, pool):
    async def handle(task):
        pytest.fail("the handler has run")

    queue = TaskQueue(danube_store, NAME)
    queue.put("task")
    drain(pool, queue, handle, max_attempts=1)
    assert "use AsyncTaskQueue" in queue.dead_letters()[0].error


def test_generator_does_not_complete_a_task(danube_store, pool):
    def handle(task):
        yield

    queue = TaskQueue(danube_store, NAME)
    queue.put("task")
    drain(pool, queue, handle, max_attempts=1)
    assert "`yield`" in queue.dead_letters()[0].error


def test_worker_outlasts_an_outage_in_its_stop_function(danube_store):
    outcomes = [True, errors.NoLeader("no leader")]

    def stop():
        if isinstance(outcome := outcomes.pop(), Exception):
            raise outcome
        return outcome

    TaskQueue(danube_store, NAME).work(print, stop=stop)
    assert outcomes == []


async def test_handler_that_awaits_a_canceled_future_fails_only_its_attempt(danube_node):
    attempts = []

    async def handle(task):
        attempts.append(task.attempt)
        future = asyncio.Future()
        future.cancel()
        await future

    async with AsyncMetadataStore(danube_node.endpoint, key_file="") as store:
        queue = AsyncTaskQueue(store, NAME)
        await queue.put("task")
        await queue.work(handle, stop=lambda: len(attempts) == 2, max_attempts=2, retry_delay_ms=0)
        assert "cancelled" in (await queue.dead_letters())[0].error


async def test_canceled_worker_releases_its_task_at_once(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint, key_file="") as store:
        queue = AsyncTaskQueue(store, NAME)
        await queue.put("task")
        started = asyncio.Event()

        async def hang(task):
            started.set()
            await asyncio.Future()

        canceled = asyncio.create_task(queue.work(hang))
        await started.wait()
        canceled.cancel()
        await asyncio.wait([canceled])
        assert await store.keys(CLAIMS_PREFIX) == []
        seen = []
        await queue.work(seen.append, stop=lambda: seen)
        assert (seen[0].attempt, await queue.count()) == (2, 0)


@pytest.mark.parametrize("worker_count", [1, 8, 24])
@pytest.mark.parametrize("has_backlog", [True, False])
def test_task_takes_two_transactions_with_any_number_of_workers(danube_store, connect, pool, worker_count, has_backlog):
    task_count = 60
    sent = []
    queue = connect(intercept_txns(lambda: sent.append("txn"))).create("TaskQueue", NAME)
    for number in range(task_count if has_backlog else 0):
        queue.put(number)

    with run_workers(pool, queue, lambda task: None, worker_count):
        if not has_backlog:
            until(lambda: danube_store.count(IDLE_PREFIX) == worker_count, "idle workers")
            for number in range(task_count):
                queue.put(number)
        until(lambda: queue.count() == 0, "an empty queue")
    # While other workers start, a new worker may have to read the state several times.
    assert 2 * task_count < len(sent) <= 2 * task_count + 4 * worker_count


@pytest.mark.parametrize("seed", series(4, long=200))
def test_each_task_completes_once_or_becomes_a_dead_letter(danube_store, connect, pool, seed):
    """A task's value lists what happens in each attempt. Any of the workers' transactions may be uncertain."""
    rng = random.Random(seed)
    max_attempts = rng.randint(1, 3)
    fates = ["return", "complete", "fail", "crash", "crash and complete"]
    plans = [rng.choices(fates, k=max_attempts) for _ in range(30)]
    attempts = []

    def lose_message():
        if rng.random() < 0.1:
            raise errors.Uncertain("injected")

    def handle(task):
        attempts.append((task.id, task.attempt))
        fate = task.value[task.attempt - 1]
        if fate == "fail":
            fail(task)
        if "crash" in fate:
            danube_store.lease_revoke(danube_store.get(CLAIMS_PREFIX + task.id).lease)
        while "complete" in fate:
            try:
                return task.complete(Key(f"/results/{task.id}").put(task.attempt))
            except errors.Uncertain:
                continue
        return None

    queue = connect(intercept_txns(lose_message, lose_message)).create("TaskQueue", NAME)
    options = {"max_attempts": max_attempts, "retry_delay_ms": rng.choice([0, 20])}
    task_ids = [queue.put(plan) for plan in plans[:15]]
    with run_workers(pool, queue, handle, rng.randint(1, 6), **options):
        task_ids += pool.map(queue.put, plans[15:])
        until(lambda: queue.count() == 0, "an empty queue")

    expected_attempts, expected_results, expected_dead_ids = [], {}, []
    for task_id, plan in zip(task_ids, plans, strict=True):
        for attempt, fate in enumerate(plan, 1):
            expected_attempts.append((task_id, attempt))
            if fate == "complete":
                expected_results[f"/results/{task_id}"] = (attempt, 1)
            if fate in ("return", "complete"):
                break
        else:
            expected_dead_ids.append(task_id)
    assert Counter(attempts) == Counter(expected_attempts)
    results = {record.key: (record.value, record.version) for record in danube_store.get_prefix("/results/")}
    assert results == expected_results
    assert [letter.id for letter in queue.dead_letters()] == sorted(expected_dead_ids)
