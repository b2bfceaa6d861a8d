"""The REQ example of the checkout whose product this interpreter has installed."""

import queue
import sys
import threading
from contextlib import asynccontextmanager, closing
from importlib.util import find_spec
from itertools import islice
from pathlib import Path

from calling import Adapter

sys.path.append(str(Path(find_spec("danube_raft").origin).parents[1] / "examples"))
import req_client

LOCK_WAIT_MS = 10_000


class Req(Adapter):
    # A watch is a loop of polls, so nothing is ever established.
    omitted_features = ("watch-new", "mirror")

    def __init__(self, endpoints):
        self.endpoints = endpoints
        self.client = req_client.Client(endpoints)
        self.call = self.client.call

    @asynccontextmanager
    async def connect(self):
        with closing(self.client):
            yield

    async def create_clients(self, stack, count):
        """Threads must not share a client."""
        others = [Req(self.endpoints) for _ in range(count - 1)]
        for other in others:
            await stack.enter_async_context(other.connect())
        return [self, *others]

    async def get(self, key, is_local):
        (_key, value, *_), *_ = self.call("get", key, consistency="stale" if is_local else "linearizable")
        return value

    async def put(self, key, value):
        revision, *_ = self.call("put", key, value)
        return revision

    async def update(self, key, function):
        (_key, value, _create_revision, mod_revision, *_), *_ = self.call("get", key)
        is_swapped, *_ = self.call("compare_and_swap", key, mod_revision, function(value))
        assert is_swapped

    async def get_keys(self, keys):
        _held, results, *_ = self.call("read_txn", [], [["get", key] for key in keys])
        return [record[1] for record, *_ in results]

    async def put_keys(self, keys, value, lease=0):
        _held, results, *_ = self.call("txn", [], [["put", key, value, False, lease] for key in keys])
        revision, *_ = results[0]
        return revision

    async def delete_prefix(self, prefix):
        count, *_ = self.call("delete_prefix", prefix)
        return count

    def _read_range(self, prefix="", limit=None, revision=None, keys_only=False, start=None, end=None):
        """Yield the rows of each page."""
        options = (revision, keys_only, False, False, start, end)
        rows, token, *_ = self.call("range", prefix, limit, None, *options)
        yield rows
        while token is not None:
            rows, token, *_ = self.call("range", prefix, limit, token, *options, consistency="session")
            yield rows

    async def list_values(self, start, end, revision=None):
        return [row[1] for rows in self._read_range(revision=revision, start=start, end=end) for row in rows]

    async def list_keys(self, start, end):
        return [row[0] for rows in self._read_range(keys_only=True, start=start, end=end) for row in rows]

    async def list_first_values(self, prefix, limit):
        return [row[1] for row in next(self._read_range(prefix, limit))]

    async def count(self, prefix):
        _rows, _token, _revision, count, *_ = self.call("range", prefix, None, None, None, False, True)
        return count

    async def read_pages(self, prefix, _end, page_size, page_count):
        return [row[1] for rows in islice(self._read_range(prefix, page_size), page_count) for row in rows]

    async def grant(self, ttl_s):
        lease, *_ = self.call("lease_grant", 1_000 * ttl_s)
        return lease

    async def revoke(self, lease):
        self.call("lease_revoke", lease)

    async def open_renewals(self, _stack, lease):
        async def renew():
            (ttl_ms,), *_ = self.call("lease_keep_alive", [lease])
            return ttl_ms // 1_000

        return renew

    async def lock_and_release(self, name, lease):
        await self.campaign_and_resign(name, lease, b"")

    async def campaign_and_resign(self, name, lease, value):
        _token, queue_position, *_ = self.call("lock", name, lease, LOCK_WAIT_MS, value, wait_ms=LOCK_WAIT_MS)
        assert queue_position == 0
        self.call("delete", f"{name}/{lease}")

    async def watch_keys(self, stack, keys):
        """Give each watch a thread, which ends when its key is deleted."""

        def follow(key):
            with closing(req_client.Client(self.endpoints)) as client:
                for kind, record in client.watch_records(key, revision):
                    if kind == req_client.DELETE:
                        return
                    revisions.put(record.mod_revision)

        async def receive_revisions():
            return [revisions.get(timeout=req_client.RETRY_S) for _ in keys]

        revisions = queue.SimpleQueue()
        revision = await self.put_keys(set(keys), b"")
        for key in keys:
            thread = threading.Thread(target=follow, args=[key], daemon=True)
            thread.start()
            stack.callback(thread.join)
        stack.callback(self.call, "txn", [], [["delete", key] for key in set(keys)])
        return receive_revisions

    async def read_events(self, _stack, prefix, revision, count):
        return [value for _kind, _key, value in islice(self.client.watch(prefix, revision - 1), count)]

    async def count_members(self):
        members, *_ = self.call("members")
        return len(members)

    async def has_leader(self):
        status, *_ = self.call("status")
        return bool(status["leader_id"])
