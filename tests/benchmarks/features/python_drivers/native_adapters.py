"""The asyncio and the synchronous client of danube-raft, which have the same methods."""

from contextlib import AsyncExitStack, aclosing, asynccontextmanager, closing

from calling import Adapter, AsyncioCaller

from danube_raft import AsyncMetadataStore, Key, MetadataStore, when


class Synchronous(Adapter):
    client_class = MetadataStore
    closing = closing

    def __init__(self, endpoints):
        self.store = self.client_class(endpoints, raw=True)
        self.result = self.caller.result

    @asynccontextmanager
    async def connect(self):
        async with AsyncExitStack() as stack:
            await self.caller.enter(stack, self.store)
            yield

    async def get(self, key, is_local):
        record = await self.result(self.store.get(key, consistency="stale" if is_local else None))
        return record.value

    async def put(self, key, value):
        written = await self.result(self.store.put(key, value))
        return written.revision

    async def update(self, key, function):
        await self.result(self.store.update(key, function))

    async def get_keys(self, keys):
        outcome = await self.result(self.store.txn(when().then([Key(key).get() for key in keys])))
        return [record.value for record in outcome.results]

    async def put_keys(self, keys, value, lease=0):
        outcome = await self.result(self.store.txn(when().then([Key(key).put(value, lease=lease) for key in keys])))
        return outcome.revision

    async def delete_prefix(self, prefix):
        return await self.result(self.store.delete_prefix(prefix))

    async def list_values(self, start, end, revision=None):
        return [record.value for record in await self.result(self.store.range(start, end, revision=revision))]

    async def list_keys(self, start, end):
        return [record.key for record in await self.result(self.store.range(start, end, keys_only=True))]

    async def list_first_values(self, prefix, limit):
        return [record.value for record in await self.result(self.store.get_prefix(prefix, limit=limit))]

    async def count(self, prefix):
        return await self.result(self.store.count(prefix))

    async def read_pages(self, prefix, _end, page_size, page_count):
        values = []
        async with AsyncExitStack() as stack:
            pages = await self.caller.enter(stack, self.closing(self.store.pages(prefix, page_size=page_size)))
            for _ in range(page_count):
                values += [record.value for record in await self.caller.next(pages)]
        return values

    async def grant(self, ttl_s):
        return await self.result(self.store.lease_grant(1_000 * ttl_s))

    async def revoke(self, lease):
        await self.result(self.store.lease_revoke(lease))

    async def open_renewals(self, _stack, lease):
        async def renew():
            (ttl_ms,) = await self.result(self.store.lease_keep_alive(lease))
            return ttl_ms // 1_000

        return renew

    async def hold_lease(self, stack, ttl_s):
        return await self.caller.enter(stack, self.store.lease(1_000 * ttl_s))

    async def lock_and_release(self, name, lease):
        async with AsyncExitStack() as stack:
            await self.caller.enter(stack, self.store.lock(name, lease=lease))

    async def campaign_and_resign(self, name, lease, value):
        async with AsyncExitStack() as stack:
            await self.caller.enter(stack, self.store.election(name).campaign(value, lease=lease))

    async def watch_keys(self, stack, keys):
        async def establish(key):
            watch = await self.caller.enter(stack, self.store.watch(key, exact=True))
            # A watch subscribes at its first read, which waits for the node's response.
            await self.result(watch.changes(timeout_ms=0))
            while not watch.connected:
                await self.result(watch.changes(timeout_ms=10))
            return watch

        async def receive_revisions():
            return [(await self.caller.next(watch)).revision for watch in watches]

        watches = await self.caller.run_calls([establish(key) for key in keys])
        return receive_revisions

    async def read_events(self, stack, prefix, revision, count):
        watch = await self.caller.enter(stack, self.store.watch(prefix, from_revision=revision))
        return [(await self.caller.next(watch)).value for _ in range(count)]

    async def mirror(self, stack, prefix):
        async def wait_for_copy(revision):
            await self.result(mirror.wait(revision))
            return mirror

        mirror = await self.caller.enter(stack, self.store.mirror(prefix))
        return wait_for_copy

    async def count_members(self):
        return len(await self.result(self.store.members()))

    async def has_leader(self):
        status = await self.result(self.store.status())
        return bool(status["leader_id"])


class Asyncio(Synchronous):
    caller = AsyncioCaller()
    client_class = AsyncMetadataStore
    closing = aclosing
