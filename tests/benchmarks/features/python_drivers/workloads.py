"""What each feature prepares, times and checks. A workload returns the number of operations and their seconds."""

import itertools
import random
import time
from contextlib import AsyncExitStack
from functools import partial

BATCH_KEYS = 125
"""etcd accepts 128 steps in a transaction."""
PAGE_KEYS = 500
LEASE_TTL_S = 60


class Job:
    def __init__(self, fields):
        self.size = fields["size"]
        self.seconds = fields["seconds"]
        self.data = fields["data"]
        self.data_keys = fields["data_keys"]
        self.data_revision = fields["data_revision"]
        self.scratch = fields["scratch"]
        self.sample = fields["sample"]
        self.sample_revision = fields["sample_revision"]
        self.pauses = fields["pauses"]
        self.random = random.Random(fields["seed"])
        self.value = self.random.randbytes(fields["value_bytes"])

    def data_key(self, index):
        return f"{self.data}{index:08d}"

    def draw_data_key(self):
        return self.data_key(self.random.randrange(self.data_keys))

    def sample_key(self, index):
        return f"{self.sample}{index:08d}"

    def scratch_key(self, index):
        return f"{self.scratch}{index:08d}"

    def scratch_keys(self):
        return [self.scratch_key(index) for index in range(self.size)]


def check(actual, expected):
    if actual != expected:
        raise AssertionError(f"expected {expected!r}, but got {actual!r}")


async def fill(adapter, job):
    """Write the scratch keys."""
    keys = job.scratch_keys()
    for start in range(0, len(keys), BATCH_KEYS):
        await adapter.put_keys(keys[start : start + BATCH_KEYS], job.value)


# ---------------------------------------------------------------- timing


async def time_clients(adapter, job, operations):
    """Repeat each operation in a client of its own."""

    async def repeat(operation):
        count = 0
        while not count or time.perf_counter() - started_at < job.seconds:
            await operation()
            count += 1
        return count

    await adapter.caller.run_clients([operation() for operation in operations])
    started_at = time.perf_counter()
    counts = await adapter.caller.run_clients([repeat(operation) for operation in operations])
    return sum(counts), time.perf_counter() - started_at


async def time_rounds(job, operation, prepare=None):
    """Repeat `operation(stack)`. Neither `prepare` nor the closing of the stack is timed."""
    durations = []
    started_at = time.perf_counter()
    while not durations or time.perf_counter() - started_at < job.seconds:
        if prepare is not None:
            await prepare()
        async with AsyncExitStack() as stack:
            round_started_at = time.perf_counter()
            await operation(stack)
            durations.append(time.perf_counter() - round_started_at)
    return len(durations), sum(durations)


def by_one_client(operation):
    """Return the workload that repeats `operation(adapter, job)`."""
    return lambda adapter, job: time_clients(adapter, job, [partial(operation, adapter, job)])


def by_clients(operation):
    """Return the workload in which `size` clients repeat `operation(adapter, job)`."""

    async def workload(adapter, job):
        async with AsyncExitStack() as stack:
            clients = await adapter.create_clients(stack, job.size)
            return await time_clients(adapter, job, [partial(operation, client, job) for client in clients])

    return workload


def by_lease_holders(create_operation):
    """Return the workload in which `size` clients each repeat the result of `create_operation`."""

    async def workload(adapter, job):
        async with AsyncExitStack() as stack:
            clients = await adapter.create_clients(stack, job.size)
            return await time_clients(adapter, job, [await create_operation(client, job, stack) for client in clients])

    return workload


# ---------------------------------------------------------------- keys


async def get(adapter, job, is_local=False):
    check(len(await adapter.get(job.draw_data_key(), is_local)), len(job.value))


async def put(adapter, job):
    await adapter.put(job.scratch_key(job.random.randrange(1_000)), job.value)


async def time_put_value(adapter, job):
    value = job.random.randbytes(job.size)
    return await time_clients(adapter, job, [partial(adapter.put, job.scratch_key(0), value)])


async def time_get_value(adapter, job):
    async def get_value():
        check(len(await adapter.get(job.scratch_key(0), is_local=False)), job.size)

    await adapter.put(job.scratch_key(0), job.random.randbytes(job.size))
    return await time_clients(adapter, job, [get_value])


async def time_update(adapter, job):
    async def update():
        await adapter.update(job.scratch_key(0), lambda value: value[1:] + value[:1])

    await adapter.put(job.scratch_key(0), job.random.randbytes(job.size))
    return await time_clients(adapter, job, [update])


async def txn_gets(adapter, job):
    check_values(await adapter.get_keys([job.draw_data_key() for _ in range(job.size)]), job)


async def txn_puts(adapter, job):
    await adapter.put_keys(job.scratch_keys(), job.value)


async def time_delete_prefix(adapter, job):
    async def delete(_stack):
        check(await adapter.delete_prefix(job.scratch), job.size)

    return await time_rounds(job, delete, prepare=partial(fill, adapter, job))


# ---------------------------------------------------------------- lists


def check_values(values, job):
    check(len(values), job.size)
    check(len(values[-1]), len(job.value))


async def list_values(adapter, job):
    check_values(await adapter.list_values(job.data, job.data_key(job.size)), job)


async def time_old_list(adapter, job):
    async def list_old_values():
        values = await adapter.list_values(job.data, job.data_key(job.size), revision=job.data_revision)
        check_values(values, job)
        return values

    old_values = await list_old_values()
    if old_values[0] == await adapter.get(job.data_key(0), is_local=False):
        raise AssertionError("the list at an old revision has the current value")
    return await time_clients(adapter, job, [list_old_values])


async def list_keys(adapter, job):
    check(len(await adapter.list_keys(job.data, job.data_key(job.size))), job.size)


async def list_first_values(adapter, job):
    check_values(await adapter.list_first_values(job.data, job.size), job)


async def count_keys(adapter, job):
    """The native client counts only prefixes."""
    check(await adapter.count(job.sample), job.size)


async def read_pages(adapter, job):
    """Stop after `size` keys, rounded up to whole pages."""
    page_count = -(-job.size // PAGE_KEYS)
    end = job.data_key(page_count * PAGE_KEYS)
    check(len(await adapter.read_pages(job.data, end, PAGE_KEYS, page_count)), page_count * PAGE_KEYS)


# ---------------------------------------------------------------- leases and locks


async def time_lease(adapter, job):
    async def use_lease():
        lease = await adapter.grant(LEASE_TTL_S)
        await adapter.put_keys(job.scratch_keys(), job.value, lease)
        await adapter.revoke(lease)

    timing = await time_clients(adapter, job, [use_lease])
    check(await adapter.count(job.scratch), 0)
    return timing


async def create_renewal(adapter, _job, stack):
    async def renew():
        check(await send_renewal(), LEASE_TTL_S)

    lease = await adapter.grant(LEASE_TTL_S)
    stack.push_async_callback(adapter.revoke, lease)
    send_renewal = await adapter.open_renewals(stack, lease)
    return renew


async def create_locker(adapter, job, stack):
    return partial(adapter.lock_and_release, job.scratch + "lock", await adapter.hold_lease(stack, LEASE_TTL_S))


async def create_candidate(adapter, job, stack):
    lease = await adapter.hold_lease(stack, LEASE_TTL_S)
    return partial(adapter.campaign_and_resign, job.scratch + "election", lease, b"candidate")


# ---------------------------------------------------------------- watches


async def time_new_watches(adapter, job):
    keys = job.scratch_keys()
    async with AsyncExitStack() as stack:
        await adapter.watch_keys(stack, keys[:1])
    return await time_rounds(job, lambda stack: adapter.watch_keys(stack, keys))


async def time_watch_event(adapter, job):
    async def put_and_receive():
        revision = await adapter.put(job.scratch_key(0), job.value)
        check(await receive_revisions(), [revision] * job.size)

    async with AsyncExitStack() as stack:
        receive_revisions = await adapter.watch_keys(stack, [job.scratch_key(0)] * job.size)
        return await time_clients(adapter, job, [put_and_receive])


async def time_watch_backlog(adapter, job):
    async def catch_up(stack):
        check_values(await adapter.read_events(stack, job.sample, job.sample_revision, job.size), job)

    async with AsyncExitStack() as stack:
        await catch_up(stack)
    pauses = itertools.cycle(job.pauses)
    return await time_rounds(job, catch_up, prepare=lambda: adapter.caller.sleep(next(pauses)))


async def time_mirror(adapter, job):
    """The native mirror opens before a node serves its watch. On both stores, the copy must therefore receive a put."""

    async def mirror(stack):
        wait_for_copy = await adapter.mirror(stack, job.sample)
        revision = await adapter.put(job.sample_key(0), job.value)
        check(len(await wait_for_copy(revision)), job.size)

    return await time_rounds(job, mirror)


# ---------------------------------------------------------------- the cluster


async def list_members(adapter, _job):
    check(await adapter.count_members(), 3)


async def read_status(adapter, _job):
    check(await adapter.has_leader(), True)


WORKLOADS = {
    "get": by_clients(get),
    "put": by_clients(put),
    "get-serializable": by_clients(partial(get, is_local=True)),
    "put-value": time_put_value,
    "get-value": time_get_value,
    "list": by_one_client(list_values),
    "list-keys": by_one_client(list_keys),
    "list-old": time_old_list,
    "count": by_one_client(count_keys),
    "list-limit": by_one_client(list_first_values),
    "pages": by_one_client(read_pages),
    "txn-gets": by_one_client(txn_gets),
    "txn-puts": by_one_client(txn_puts),
    "update": time_update,
    "delete-prefix": time_delete_prefix,
    "lease": time_lease,
    "renew": by_lease_holders(create_renewal),
    "lock": by_lease_holders(create_locker),
    "elect": by_lease_holders(create_candidate),
    "watch-new": time_new_watches,
    "watch-event": time_watch_event,
    "watch-backlog": time_watch_backlog,
    "mirror": time_mirror,
    "members": by_clients(list_members),
    "status": by_clients(read_status),
}
