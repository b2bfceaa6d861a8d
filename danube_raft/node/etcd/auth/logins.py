"""Hashes and verifies passwords in threads, shares those threads among hosts, and limits the rate of failed logins.

    attempt ──► lane of (host, user) ──► cached result? ──► one hash per host at a time ──► threads

Rules:
- Failures slow down only their own lane, so a host cannot lock out another host or another user. A client that presents
  the user's valid token has a lane apart from those that do not.
- The cache is consulted only at the head of a lane, and a miss is charged before any wait. Otherwise an attacker could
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
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from time import monotonic
from typing import Final, TypeVar

from danube_raft.grpc.call import Status
from danube_raft.node.etcd.records import server_error
from danube_raft.node.system.logs import LogRateLimiter
from danube_raft.wire.passwords import hash_password, verify_password

T = TypeVar("T")

THREADS: Final = max(1, min(4, len(os.sched_getaffinity(0)) // 2))
"""At most half of the CPUs hash, so that logins cannot starve the node."""
FREE_FAILURES: Final = 5
GUESS_INTERVAL_S: Final = 0.5
"""After `FREE_FAILURES`, a lane gets one new guess per this interval."""
FAILURE_EXPIRY_S: Final = 2 * GUESS_INTERVAL_S
"""Longer than `GUESS_INTERVAL_S`, so that a lane stays slow while the guesses continue."""
LANE_MAX: Final = 1_000
"""Logins that wait in one lane."""
HOST_HASHES_MAX: Final = 256
"""Hashes of one host that wait for a thread."""
WAITING_MAX: Final = 20_000
"""Logins that wait in all lanes, and hashes of all hosts.

Beyond it, a request is accepted only if its own queue is empty.
"""
CACHED_RESULTS_MAX: Final = 10_000

log = logging.getLogger("danube_raft.etcd")


class _KeyedQueues:
    """A FIFO queue for each key. Only the head of a queue runs."""

    def __init__(self, length_max: int) -> None:
        self._length_max = length_max
        self._locks: dict[Hashable, asyncio.Lock] = {}
        self._lengths: dict[Hashable, int] = {}
        self._total = 0

    @asynccontextmanager
    async def head(self, key: Hashable) -> AsyncIterator[None]:
        """Wait for the head of a queue. Raises EtcdError if the queue is full."""
        length = self._lengths.get(key, 0)
        if length >= self._length_max or (length and self._total >= WAITING_MAX):
            raise server_error(Status.RESOURCE_EXHAUSTED, "too many requests")
        self._lengths[key] = length + 1
        self._total += 1
        try:
            async with self._locks.setdefault(key, asyncio.Lock()):
                yield
        finally:
            self._total -= 1
            self._lengths[key] -= 1
            if not self._lengths[key]:
                del self._lengths[key], self._locks[key]


class Logins:
    """Hashes and verifies passwords for one port."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(THREADS, "bcrypt")
        self._lanes = _KeyedQueues(LANE_MAX)
        self._hosts = _KeyedQueues(HOST_HASHES_MAX)
        self._failures: dict[Hashable, int] = {}
        """By lane: the charged guesses. One expires every `FAILURE_EXPIRY_S`."""
        self._results: OrderedDict[bytes, bool] = OrderedDict()
        """By keyed digest of user, hash and password; the least recently used first. A new password has a new hash."""
        self._digest_key = secrets.token_bytes(32)
        self._log_limit = LogRateLimiter(log, "%d more logins failed")

    async def hash(self, host: str, password: bytes) -> bytes:
        """A new hash of a password. Raises EtcdError if too many hashes wait."""
        return await self._run_in_thread(host, partial(hash_password, password))

    async def verify(
        self, host: str, user: str, password: bytes, password_hash: bytes | None, has_token: bool = False
    ) -> bool:
        """Whether a password matches the user's hash. Raises EtcdError if too many logins wait."""
        lane = host, user, has_token
        digest = hashlib.blake2b(repr((user, password_hash, password)).encode(), key=self._digest_key).digest()
        async with self._lanes.head(lane):
            if self._failures.get(lane, 0) >= FREE_FAILURES:
                await asyncio.sleep(GUESS_INTERVAL_S)
            if digest in self._results:
                self._results.move_to_end(digest)
                return self._results[digest]
            self._charge_guess(lane)
            matches = await self._run_in_thread(host, partial(verify_password, password, password_hash))
            self._results[digest] = matches
            if len(self._results) > CACHED_RESULTS_MAX:
                self._results.popitem(last=False)
        if not matches and self._log_limit.should_log(int(monotonic() * 1_000)):
            # An unknown name may be a password that was typed into the wrong field.
            subject = f"user {user!a}" if password_hash else "a user that is unknown or has no password"
            log.warning("login from %s failed for %s", host, subject)
        return matches

    def _charge_guess(self, lane: Hashable) -> None:
        if lane not in self._failures:
            asyncio.get_running_loop().call_later(FAILURE_EXPIRY_S, self._expire_guess, lane)
        self._failures[lane] = min(self._failures.get(lane, 0) + 1, 2 * FREE_FAILURES)

    def _expire_guess(self, lane: Hashable) -> None:
        self._failures[lane] -= 1
        if self._failures[lane]:
            asyncio.get_running_loop().call_later(FAILURE_EXPIRY_S, self._expire_guess, lane)
        else:
            del self._failures[lane]

    async def _run_in_thread(self, host: str, function: Callable[[], T]) -> T:
        async with self._hosts.head(host):
            return await asyncio.get_running_loop().run_in_executor(self._threads, function)
