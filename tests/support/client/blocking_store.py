"""Wraps the asynchronous store in the synchronous API, so that one test covers both stores.

Each call runs on an event loop in a separate thread, and blocks until it completes. Watches, handles and listings are
wrapped in the same way. Attributes that are not methods are returned unchanged.
"""

import asyncio
import inspect
import threading

from danube_raft import AsyncLeadershipHandle, AsyncMetadataStore, AsyncWatch, Listing

TIMEOUT_S = 30.0


class LoopThread:
    def __init__(self):
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever, name="loop", daemon=True)
        self._thread.start()

    def run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(TIMEOUT_S)

    def stop(self):
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(TIMEOUT_S)
        assert not self._thread.is_alive()
        self.loop.close()


class BlockingWrapper:
    """Wraps an asynchronous object in blocking methods."""

    def __init__(self, thread, inner):
        self._thread = thread
        self._inner = inner

    def __getattr__(self, name):
        attribute = getattr(self._inner, name)
        if name.startswith("_") or not inspect.ismethod(attribute):
            return attribute
        return lambda *args, **kwargs: self._thread.run(self._call_and_wrap(attribute, args, kwargs))

    async def _call_and_wrap(self, method, args, kwargs):
        result = method(*args, **kwargs)
        if inspect.isasyncgen(result):
            return [item async for item in result]
        if inspect.isawaitable(result):
            result = await result
        if isinstance(result, Listing):
            return result._replace(watch=BlockingWrapper(self._thread, result.watch))
        if isinstance(result, AsyncWatch | AsyncLeadershipHandle | AsyncMetadataStore):
            return BlockingWrapper(self._thread, result)
        return result

    def __iter__(self):
        return self

    def __next__(self):
        try:
            return self._thread.run(self._inner.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self):
        self._thread.run(self._inner.aclose())

    def __enter__(self):
        return self

    def __exit__(self, kind, error, trace):
        self.close()


class BlockingStore(BlockingWrapper):
    """An AsyncMetadataStore on a background thread's event loop, which outlives the store."""

    def __init__(self, thread, *args, **settings):
        super().__init__(thread, AsyncMetadataStore(*args, **settings))


def is_closed(store):
    """Whether a store of either kind has released all its resources."""
    pool = store._pool
    return getattr(pool, "channel", pool).context.closed


def set_timeout(store, timeout_ms):
    (store._inner if isinstance(store, BlockingStore) else store)._timeout_ms = timeout_ms
