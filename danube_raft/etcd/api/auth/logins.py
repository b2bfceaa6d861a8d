"""Hashes and verifies passwords in threads, shares those threads among hosts, and limits the rate of failed logins.

    attempt ──► queue of (host, user) ──► cached result? ──► one hash per host at a time ──► threads

Rules:
- Failures slow down only their queue, so a host cannot lock out another host or another user. A client that presents
  the user's valid token does not share a queue with clients that do not.
- The cache is consulted only at the head of a queue, and a miss is charged before any wait. Otherwise an attacker could
  test guesses against the cache at full speed.
- Repeating a wrong password is not charged as a new guess, so a client with an outdated password does not delay others.
- An unknown user is treated like a known user with another password.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import secrets
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from time import monotonic
from typing import Final, TypeVar

from danube_raft.etcd.api.records import server_error
from danube_raft.etcd.grpc.call import Status
from danube_raft.log_rate_limiter import LogRateLimiter
from danube_raft.wire.passwords import hash_password, verify_password

T = TypeVar("T")

HASH_THREAD_COUNT: Final = max(1, min(4, len(os.sched_getaffinity(0)) // 2))
"""At most half of the CPUs hash, so that logins cannot starve the node."""
FAILURES_BEFORE_THROTTLING: Final = 5
GUESS_INTERVAL_S: Final = 0.5
"""After `FAILURES_BEFORE_THROTTLING`, a queue gets one new guess per this interval."""
FAILURE_EXPIRY_S: Final = 2 * GUESS_INTERVAL_S
"""Longer than `GUESS_INTERVAL_S`, so that a queue stays slow while the guesses continue."""
MAX_QUEUED_LOGINS: Final = 20_000
"""Logins that wait in all queues, and hashes of all hosts.

Beyond it, a request is accepted only if its own queue is empty.
"""
MAX_CACHED_RESULTS: Final = 10_000

log = logging.getLogger("danube_raft.etcd")


class _KeyedQueues:
    """A FIFO queue for each key. Only the head of a queue runs."""

    def __init__(self) -> None:
        self._locks: dict[Hashable, asyncio.Lock] = {}
        self._queue_length_by_key: dict[Hashable, int] = {}
        self._total_length = 0

    @asynccontextmanager
    async def wait_until_first_in_queue(self, key: Hashable) -> AsyncIterator[None]:
        """Wait for the head of a queue. Raises EtcdError if the queue is full."""
        length = self._queue_length_by_key.get(key, 0)
        if length and self._total_length >= MAX_QUEUED_LOGINS:
            raise server_error(Status.RESOURCE_EXHAUSTED, "too many requests")
        self._queue_length_by_key[key] = length + 1
        self._total_length += 1
        try:
            async with self._locks.setdefault(key, asyncio.Lock()):
                yield
        finally:
            self._total_length -= 1
            self._queue_length_by_key[key] -= 1
            if not self._queue_length_by_key[key]:
                del self._queue_length_by_key[key], self._locks[key]


class Logins:
    """Hashes and verifies passwords for one port."""

    def __init__(self) -> None:
        self._thread_pool = ThreadPoolExecutor(HASH_THREAD_COUNT, "bcrypt")
        self._login_queues = _KeyedQueues()
        self._hash_queues_by_host = _KeyedQueues()
        self._failure_counts: Counter[Hashable] = Counter()
        """By throttle key (host, user, has a token): the failure count. One expires every `FAILURE_EXPIRY_S`."""
        self._result_cache: OrderedDict[bytes, bool] = OrderedDict()
        """By keyed digest of user, hash and password; the least recently used first. A new password has a new hash."""
        self._result_cache_secret = secrets.token_bytes(32)
        self._log_rate_limiter = LogRateLimiter(log, "%d more logins failed")

    async def hash(self, host: str, password: bytes) -> bytes:
        """A new hash of a password. Raises EtcdError if too many hashes wait."""
        return await self._run_in_thread(host, partial(hash_password, password))

    async def verify(
        self, host: str, user: str, password: bytes, password_hash: bytes | None, has_token: bool = False
    ) -> bool:
        """Whether a password matches the user's hash. Raises EtcdError if too many logins wait."""
        throttle_key = host, user, has_token
        cache_key = hashlib.blake2b(
            repr((user, password_hash, password)).encode(), key=self._result_cache_secret
        ).digest()

        async with self._login_queues.wait_until_first_in_queue(throttle_key):
            if self._failure_counts[throttle_key] >= FAILURES_BEFORE_THROTTLING:
                await asyncio.sleep(GUESS_INTERVAL_S)
            if cache_key in self._result_cache:
                self._result_cache.move_to_end(cache_key)
                return self._result_cache[cache_key]

            self._count_failure(throttle_key)
            is_match = await self._run_in_thread(host, partial(verify_password, password, password_hash))
            self._result_cache[cache_key] = is_match
            if len(self._result_cache) > MAX_CACHED_RESULTS:
                self._result_cache.popitem(last=False)

        if not is_match and self._log_rate_limiter.should_log(int(monotonic() * 1_000)):
            # An unknown name may be a password that was typed into the wrong field.
            user_description = f"user {user!a}" if password_hash else "a user that is unknown or has no password"
            log.warning("login from %s failed for %s", host, user_description)
        return is_match

    def _count_failure(self, throttle_key: Hashable) -> None:
        if throttle_key not in self._failure_counts:
            asyncio.get_running_loop().call_later(FAILURE_EXPIRY_S, self._decrement_failure_count, throttle_key)
        self._failure_counts[throttle_key] = min(self._failure_counts[throttle_key] + 1, 2 * FAILURES_BEFORE_THROTTLING)

    def _decrement_failure_count(self, throttle_key: Hashable) -> None:
        self._failure_counts[throttle_key] -= 1
        if self._failure_counts[throttle_key]:
            asyncio.get_running_loop().call_later(FAILURE_EXPIRY_S, self._decrement_failure_count, throttle_key)
        else:
            del self._failure_counts[throttle_key]

    async def _run_in_thread(self, host: str, function: Callable[[], T]) -> T:
        async with self._hash_queues_by_host.wait_until_first_in_queue(host):
            return await asyncio.get_running_loop().run_in_executor(self._thread_pool, function)
