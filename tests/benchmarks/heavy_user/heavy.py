"""The heavy user. It has a process of its own, so that its work does not count in the light user's latencies."""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import time
from collections import Counter
from collections.abc import Sequence
from multiprocessing.connection import Connection as Pipe
from typing import Any, NamedTuple, Self

from tests.benchmarks.heavy_user.cases import CASES, Context
from tests.benchmarks.heavy_user.connections import (
    GRACE_S,
    Address,
    Connection,
    Credentials,
    GrpcConnection,
    NativeConnection,
    Session,
)
from tests.benchmarks.heavy_user.requests import NATIVE, NO_RESPONSE, Call, Request

MAX_OPENING_S = 60
"""After this time, a case goes on without the rest of its held requests."""
MAX_DRAIN_TIMEOUTS = 3
"""After this many timeouts, the callers no longer complete their cycles."""


class HeavyReport(NamedTuple):
    """The successful responses and the errors of a case, from its first request to its last response."""

    outcomes: Counter[str]
    duration_s: float
    cpu_s: float


class HeavyUser:
    """Runs one case at a time."""

    def __init__(self, address: Address, credentials: Credentials, timeout_s: float) -> None:
        self._address = address
        self._credentials = credentials
        self._timeout_s = timeout_s
        self._sessions: dict[int, Session] = {}
        """By the number of the connection. They stay, because a node may reject new clients after a case."""
        self._connections: list[Connection] = []
        self._callers: list[asyncio.Task[None]] = []
        self._parked_calls: list[Call] = []
        self._outcomes: Counter[str] = Counter()
        self._is_stopping = False
        self._started_at = self._cpu_started_at = 0.0

    async def start(self, name: str, context: Context) -> None:
        """Start a case. Returns when its held requests have been answered."""
        case = CASES[name]
        caller_count = context.scale(case.caller_count)
        contexts = [context._replace(caller=number) for number in range(caller_count if case.differs_by_caller else 1)]
        held = [case.held(each) for each in contexts]
        repeated = [case.repeated(each) for each in contexts]

        self._outcomes = Counter()
        self._is_stopping = False
        self._connections = [
            self._connect(case.port, number) for number in range(caller_count)[: case.connection_count]
        ]
        connections = [self._connections[number % len(self._connections)] for number in range(caller_count)]
        self._started_at = time.monotonic()
        self._cpu_started_at = time.process_time()

        openings = [self._hold(each, held[number % len(held)]) for number, each in enumerate(connections)]
        await self._await_tasks(list(map(asyncio.create_task, openings)), MAX_OPENING_S)
        cycles = [self._repeat(each, repeated[number % len(repeated)]) for number, each in enumerate(connections)]
        self._callers = list(map(asyncio.create_task, cycles))

    def _connect(self, port: str, number: int) -> Connection:
        if port != NATIVE:
            return GrpcConnection(self._address, self._credentials, self._timeout_s, self._outcomes)
        keys = self._credentials.secret_keys
        credentials = self._credentials._replace(secret_keys=keys and (keys[number % len(keys)],))
        session = self._sessions.setdefault(number, Session())
        return NativeConnection(self._address, credentials, self._timeout_s, self._outcomes, session)

    async def _hold(self, connection: Connection, requests: Sequence[Request]) -> None:
        for request in requests:
            call = connection.send(request)
            if request.response_count == 0:
                self._parked_calls.append(call)
            else:
                await call.outcome

    async def _repeat(self, connection: Connection, requests: Sequence[Request]) -> None:
        while True:
            for request in requests:
                call = connection.send(request)
                if request.response_count != 0:
                    await call.outcome
                    connection.cancel(call)
            if self._is_stopping:
                return

    async def stop(self) -> HeavyReport:
        """Let each caller complete its cycle, and close all streams and connections."""
        self._is_stopping = True
        await self._await_tasks(self._callers, MAX_DRAIN_TIMEOUTS * self._timeout_s + GRACE_S)
        report = HeavyReport(
            self._outcomes.copy(), time.monotonic() - self._started_at, time.process_time() - self._cpu_started_at
        )

        await self._await_tasks([call.outcome for call in self._parked_calls], self._timeout_s + GRACE_S)
        self._parked_calls.clear()
        await asyncio.gather(*(connection.close() for connection in self._connections))
        gc.collect()
        return report

    async def _await_tasks(self, tasks: Sequence[asyncio.Future[Any]], timeout_s: float) -> None:
        if not tasks:
            return
        finished, unfinished = await asyncio.wait(tasks, timeout=timeout_s)
        for task in finished:
            task.result()
        for task in unfinished:
            task.cancel()
            self._outcomes[NO_RESPONSE] += 1


class HeavyProcess:
    """A `HeavyUser` in a child process, from `__enter__` to `__exit__`."""

    def __init__(self, address: Address, credentials: Credentials, timeout_s: float) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, self._child_pipe = context.Pipe()
        user = HeavyUser(address, credentials, timeout_s)
        self._process = context.Process(target=_run_commands, args=(self._child_pipe, user), daemon=True)

    def __enter__(self) -> Self:
        self._process.start()
        self._child_pipe.close()
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.join()
        self._pipe.close()

    async def start(self, name: str, context: Context) -> None:
        """See HeavyUser."""
        await self._call(HeavyUser.start, name, context)

    async def stop(self) -> HeavyReport:
        """See HeavyUser."""
        return await self._call(HeavyUser.stop)

    async def _call(self, *command: object) -> Any:
        self._pipe.send(command)
        return await asyncio.to_thread(self._pipe.recv)


def _run_commands(pipe: Pipe, user: HeavyUser) -> None:
    async def serve() -> None:
        while True:
            method, *arguments = await asyncio.to_thread(pipe.recv)
            pipe.send(await method(user, *arguments))

    # Collections would take most of the time while there are many calls.
    gc.set_threshold(100_000)
    asyncio.run(serve())
