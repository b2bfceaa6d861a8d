"""Runs cases on one cluster, and then lets the admin remove the heavy user while it is busy."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import NamedTuple

from danube_raft.etcd.grpc.call import TOO_MANY_REQUESTS
from tests.benchmarks.heavy_user.cases import USER, Case, Context
from tests.benchmarks.heavy_user.cluster import Data, Nodes, Users, create_users
from tests.benchmarks.heavy_user.connections import GrpcConnection, NativeConnection
from tests.benchmarks.heavy_user.heavy import HeavyProcess, HeavyReport
from tests.benchmarks.heavy_user.light import LightReport, LightUser
from tests.benchmarks.heavy_user.requests import NO_RESPONSE, OK, grpc, native

REMOVAL = "removal"
OVERLOAD_ERRORS = frozenset(
    ("Overloaded", "Timeout", "Uncertain", "RESOURCE_EXHAUSTED", "DEADLINE_EXCEEDED", "UNAVAILABLE", NO_RESPONSE)
) | {TOO_MANY_REQUESTS}
"""The errors that a legal request of the heavy user may get. A rejected etcd watch has a text instead of a status."""


class Plan(NamedTuple):
    """How to run the cases."""

    duration_s: float
    timeout_s: float
    """The timeout of all requests, and the TTL of the light user's leases."""
    share: float = 1.0
    has_authentication: bool = True
    is_at_leader: bool = False
    measures_alone: bool = False


class Result(NamedTuple):
    """One case. In the removal, the admin's request counts as one of the light user's."""

    name: str
    case: Case
    light: LightReport
    heavy: HeavyReport
    heavy_alone: HeavyReport | None = None

    @property
    def heavy_errors(self) -> Counter[str]:
        """The errors of the heavy user that are not the purpose of the case."""
        expected = (OK, *self.case.expected_errors)
        return Counter({name: count for name, count in self.heavy.outcomes.items() if name not in expected})

    def compute_rate(self, report: HeavyReport) -> float:
        """The responses per second. Each message of a stream counts."""
        return sum(report.outcomes[name] for name in (OK, *self.case.expected_errors)) / report.duration_s


async def run_cases(nodes: Nodes, cases: Sequence[Case], plan: Plan) -> AsyncIterator[Result]:
    """Yield the result of each case. With authentication, the first case then runs again for the removal."""
    leader, follower, _ = nodes.addresses
    heavy_node, other_node = (leader, follower) if plan.is_at_leader else (follower, leader)
    users = await create_users(nodes) if plan.has_authentication else Users()
    data = Data(heavy_node, users, Context(plan.share, wait_ms=round(1_000 * plan.duration_s)))

    async def run(case: Case, action: Callable[[LightUser], Awaitable[None]]) -> tuple[LightReport, HeavyReport]:
        context = await data.prepare(case)
        light = LightUser({"same node": heavy_node, "other node": other_node}, users.light, plan.timeout_s)
        await light.start()
        await heavy.start(case.name, context)
        await asyncio.sleep(plan.duration_s / 2)
        await asyncio.gather(action(light), asyncio.sleep(plan.duration_s / 2))
        heavy_report = await heavy.stop()
        await asyncio.sleep(case.aftermath_s * plan.share)
        return await light.stop(), heavy_report

    async def run_alone(case: Case) -> HeavyReport:
        await heavy.start(case.name, await data.prepare(case))
        await asyncio.sleep(plan.duration_s)
        heavy_report = await heavy.stop()
        await asyncio.sleep(case.aftermath_s * plan.share)
        return heavy_report

    async def remove_heavy_user(light: LightUser) -> None:
        if heavy_node.native:
            connection = NativeConnection(heavy_node, users.admin, plan.timeout_s)
            request = native("user_remove", USER)
        else:
            connection = GrpcConnection(heavy_node, users.admin, plan.timeout_s)
            request = grpc("Auth/UserDelete", name=USER)
        await light.report.measure("the admin's removal", connection.fetch(request))
        await connection.close()

    with HeavyProcess(heavy_node, users.heavy, plan.timeout_s) as heavy:
        await data.create()
        for case in cases:
            heavy_alone = await run_alone(case) if plan.measures_alone else None
            yield Result(case.name, case, *await run(case, LightUser.visit), heavy_alone)
        if plan.has_authentication:
            yield Result(REMOVAL, cases[0], *await run(cases[0], remove_heavy_user))
