"""A blocking interface to the recipes of either client, so that one test covers both."""

import asyncio
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

from danube_raft import AsyncWatch, Watch, errors, recipes
from tests.support.client.blocking_store import BlockingWrapper

LIMIT_S = 20
NAME = "/recipe"
SHORT_TTL_MS = 1_000
EXPIRY_MARGIN_S = 2
"""A TTL can expire late, and the machine may be busy."""


class SyncClient:
    def __init__(self, store):
        self.store = store

    def create(self, class_name, *arguments):
        return getattr(recipes, class_name)(self.store, *arguments)

    def crash(self):
        """Closing a client stops its renewals and revokes nothing, as a crash does."""
        self.store.close()


class AsyncClient:
    def __init__(self, store, thread):
        self.store = BlockingWrapper(thread, store)
        self._inner = store
        self._thread = thread

    def create(self, class_name, *arguments):
        return BlockingRecipe(self._thread, getattr(recipes, f"Async{class_name}")(self._inner, *arguments))

    def crash(self):
        self.store.close()


class BlockingRecipe(BlockingWrapper):
    def __getattr__(self, name):
        if name in ("slot", "reader", "writer", "participant"):
            return lambda **options: self._hold(getattr(self._inner, name)(**options))
        return super().__getattr__(name)

    @contextmanager
    def _hold(self, block):
        """Stay in an `async with` block, which one task must both enter and leave."""
        entered, left = Future(), Future()
        left.set_running_or_notify_cancel()

        async def hold():
            async with block as lock:
                entered.set_result(lock)
                await asyncio.wrap_future(left)

        holder = asyncio.run_coroutine_threadsafe(hold(), self._thread.loop)
        holder.add_done_callback(lambda _: entered.done() or entered.set_exception(holder.exception()))
        lock = entered.result(LIMIT_S)
        try:
            yield lock
        except Exception as error:  # noqa: BLE001 -- the task raises it again
            left.set_exception(error)
        else:
            left.set_result(None)
        holder.result(LIMIT_S)

    def work(self, handler, **options):
        async def call_handler(task):
            await self._thread.loop.run_in_executor(pool, handler, BlockingWrapper(self._thread, task))

        with ThreadPoolExecutor(2) as pool:
            self._thread.run(self._inner.work(call_handler, **options))


def intercept_txns(before, after=lambda: None):
    """Return the mixins for `connect` that call these functions around each transaction."""

    class SyncMixin:
        def txn(self, txn):
            before()
            outcome = super().txn(txn)
            after()
            return outcome

    class AsyncMixin:
        async def txn(self, txn):
            before()
            outcome = await super().txn(txn)
            after()
            return outcome

    return {"threads": SyncMixin, "tasks": AsyncMixin}


def inject_compaction(monkeypatch):
    """Make the next read of a watch raise Compacted. Returns an event that is set at that time."""
    compacted = threading.Event()

    def fail_once(changes):
        def read(watch, **options):
            if compacted.is_set():
                return changes(watch, **options)
            compacted.set()
            raise errors.Compacted("injected")

        return read

    for watch_class in (Watch, AsyncWatch):
        monkeypatch.setattr(watch_class, "changes", fail_once(watch_class.changes))
    return compacted


def start_holder(store, pool, block):
    """Enter a block in a thread, which stays there until `leave` is set. Returns once its key is written."""
    holder = SimpleNamespace(entered=threading.Event(), leave=threading.Event())

    def hold():
        with block as holder.lock:
            holder.entered.set()
            assert holder.leave.wait(LIMIT_S)

    with store.watch(f"{NAME}/") as watch:
        holder.result = pool.submit(hold)
        holder.record = next(event.record for event in watch if event.record.version == 1)
    return holder
