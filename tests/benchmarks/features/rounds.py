"""Times a case in rounds, in which the stores take turns."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from tests.benchmarks.features.cases import FEATURES, Case
from tests.benchmarks.features.drivers import Driver, DriverError, Job
from tests.benchmarks.features.interfaces import Interface
from tests.benchmarks.features.stores import Store
from tests.benchmarks.node_memory import PeakMemory
from tests.benchmarks.results import Run
from tests.benchmarks.systems import Figures, System, sum_cpu_s


class Plan(NamedTuple):
    """How each case is timed. With `has_costs`, the CPU time and the memory are measured too."""

    interfaces: Mapping[str, Interface]
    rounds: int
    seconds: float
    has_costs: bool = False


def time_case(case: Case, stores: Sequence[Store], plan: Plan) -> Iterator[Run]:
    """Yield the runs of a case. A failed run has no figures. Raises DriverError if a chore fails."""
    interfaces = {name: each for name, each in plan.interfaces.items() if _is_offered(case, stores, each)}
    if not interfaces:
        return
    for store in stores:
        store.prepare(case)

    failed_drivers: set[Driver] = set()
    for round_number in range(plan.rounds):
        first = round_number % len(stores)
        order = [*stores[first:], *stores[:first]]
        figures_by_driver: dict[Driver, Figures] = {}
        for name, interface in interfaces.items():
            for store in order:
                driver = store.driver(interface)
                if driver in failed_drivers or not _has_feature(driver, case):
                    continue
                if driver not in figures_by_driver:
                    figures_by_driver[driver] = _run_job(case, store, driver, plan)
                yield Run(case.feature, store.system.name, figures_by_driver[driver], case.size, name, round_number)
        failed_drivers.update(driver for driver, figures in figures_by_driver.items() if not figures)


def _is_offered(case: Case, stores: Sequence[Store], interface: Interface) -> bool:
    """Whether the measured checkout, which is the first store, has the case."""
    if case.has_concurrent_clients and not interface.has_concurrent_clients:
        return False
    return _has_feature(stores[0].driver(interface), case)


def _has_feature(driver: Driver, case: Case) -> bool:
    try:
        return driver.has(case.feature)
    except DriverError:
        # A driver that cannot start must fail its rows instead of hiding them.
        return True


def _run_job(case: Case, store: Store, driver: Driver, plan: Plan) -> Figures:
    seconds = max(plan.seconds, FEATURES[case.feature].min_seconds)
    job = store.build_job(case.feature, case.size, seconds)
    try:
        figures = _measure_costs(store.system, driver, job) if plan.has_costs else _measure_rate(driver, job)
    except DriverError as error:
        print(f"error: {case.feature} of size {case.size} on {store.system.name}: {error}", file=sys.stderr)
        figures = {}
    store.clean_up(job)
    return figures


def _measure_rate(driver: Driver, job: Job) -> Figures:
    response = driver.run(job)
    return {"operations": response["operations"], "ops_per_s": response["operations"] / response["seconds"]}


def _measure_costs(system: System, driver: Driver, job: Job) -> Figures:
    # An old process still holds the memory of its earlier jobs.
    driver.stop()
    driver.start()
    nodes_before_s = system.cpu_s()
    driver_before_s = sum_cpu_s(driver.processes())
    with PeakMemory(system) as nodes_memory, PeakMemory(driver) as driver_memory:
        figures = _measure_rate(driver, job)
    nodes_s = system.cpu_s() - nodes_before_s
    driver_s = sum_cpu_s(driver.processes()) - driver_before_s
    return figures | {
        "nodes_cpu_ms_per_op": nodes_s * 1e3 / figures["operations"],
        "driver_cpu_ms_per_op": driver_s * 1e3 / figures["operations"],
        "nodes_peak_mib": nodes_memory.peak_mib,
        "nodes_rise_mib": nodes_memory.peak_mib - nodes_memory.before_mib,
        "driver_peak_mib": driver_memory.peak_mib,
    }
