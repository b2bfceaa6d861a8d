"""However a bulk write ends, it reports every item that it has taken from its input exactly once, and truthfully.

Each seed chooses the input, the node's failures, and an exception that ends the call at a random moment. The reports
are compared with what the input has yielded and with what the node has received.
"""

import asyncio
import random
import sys
from collections import Counter
from contextlib import contextmanager, nullcontext, suppress

import pytest

from danube_raft import AsyncMetadataStore, Key, MetadataStore, errors, when
from danube_raft.client.aio import reader
from danube_raft.client.core import pipeline
from danube_raft.client.value import JsonCodec
from danube_raft.wire import client as wire
from tests.support.client.fake_node import OK, FakeNode
from tests.support.suite.paused_collector import paused_collector
from tests.support.suite.seeds import series

SEEDS = series(100, long=1_000)
TIMEOUT_MS = 30_000
BULK_MODULES = ("store.py", "backlog.py", "reader.py", "pipeline.py")


class ApplicationError(Exception):
    pass


class CountingNode(FakeNode):
    """Counts the writes of each item number, and fails those that the scenario selects."""

    scenario = None

    def _step(self, step, connection, request):
        scenario, op, args = self.scenario, request[wire.OP], request[wire.ARGS :]
        if op == "range" and scenario.is_unavailable:
            step = errors.PermissionDenied("unavailable")
        if op in ("put", "txn"):
            value = args[1] if op == "put" else args[1][0][2]
            seed, number = map(int, value[1:-1].split(b","))
            # A request of an interrupted call may arrive during the next scenario.
            step = scenario.receive(number) if seed == scenario.seed else OK
            if step is OK and seed == scenario.seed:
                scenario.applied.add((number, request[wire.CLIENT_ID], request[wire.SERIAL]))
        return super()._step(step, connection, request)

    def _txn(self, conditions, steps, else_steps):
        return True, [self._put(*steps[0][1:3], False)]


class FailingCodec(JsonCodec):
    def __init__(self, node):
        self.node = node

    def encode(self, value):
        self.node.scenario.maybe_interrupt("codec")
        return super().encode(value)


class Scenario:
    """The input and the callbacks of one call, and the reports that they have received."""

    def __init__(self, seed, stop_causes):
        self.seed = seed
        self.random = rng = random.Random(seed)
        self.method = rng.choice(["put_many", "txn_many"])
        self.stop_cause = rng.choice(stop_causes)
        self.exception = rng.choice([ApplicationError, KeyboardInterrupt])()
        count = rng.randrange(40)
        self.countdown = rng.randint(1, 1 + count * {"signal": 30, "cancel": 3}.get(self.stop_cause, 1))
        failure_rate = rng.choice([0, 0, 0.1])
        self.invalid, self.rejected, self.retried = (
            {number for number in range(count) if rng.random() < failure_rate} for _ in range(3)
        )
        self.items = [self._build_item(number) for number in range(count)]
        self.numbers = {id(item): number for number, item in enumerate(self.items)}
        self.has_on_error = rng.random() < 0.5
        self.is_unavailable = self.has_interrupted = False
        self.interrupt = None
        """Cancels the call, from any thread."""
        self.yielded_count, self.reports, self.incomplete_reports = 0, [], []
        self.received, self.applied = set(), set()

    def _build_item(self, number):
        key, value = (
            f"/k/{self.random.randrange(60)}",
            set() if number in self.invalid else [self.seed, number],
        )
        return (key, value) if self.method == "put_many" else when().then(Key(key).put(value))

    def maybe_interrupt(self, point):
        """Interrupt the call if this is the chosen moment."""
        if point == self.stop_cause or (self.stop_cause in ("cancel", "outage") and point != "codec"):
            self.countdown -= 1
            if self.countdown <= 0 and not self.has_interrupted:
                self.has_interrupted = True
                if self.stop_cause == "outage":
                    self.is_unavailable = True
                elif self.stop_cause == "cancel":
                    self.interrupt()
                else:
                    raise self.exception

    def receive(self, number):
        self.received.add(number)
        self.maybe_interrupt("node")
        if number in self.retried:
            self.retried.remove(number)
            return errors.NoLeader("retry")
        return errors.LeaseNotFound("rejected") if number in self.rejected else OK

    def generate(self):
        for item in self.items:
            self.maybe_interrupt("input")
            self.yielded_count += 1
            yield item

    def report(self, item, outcome):
        self.maybe_interrupt("callback")
        self.reports.append((self.numbers[id(item)], outcome))

    def callbacks(self, report):
        on_error = report if self.has_on_error else None
        return {"on_result": report, "on_error": on_error, "on_incomplete": self.incomplete_reports.append}

    def check(self, raised_error):
        if self.stop_cause == "signal" and raised_error is self.exception and not self.incomplete_reports:
            # The signal arrived while the call was returning, so it must have completed.
            raised_error = None
        assert len(self.incomplete_reports) == (raised_error is not None)
        reports = self.reports
        if raised_error is None:
            assert self.yielded_count == len(self.items)
        else:
            reports = self._add_incomplete(*self.incomplete_reports, raised_error)
        assert [number for number, _ in reports] == list(range(self.yielded_count))
        writes = Counter(number for number, *_ in list(self.applied))
        for number, outcome in reports:
            if outcome is None:
                assert number not in self.received
            elif isinstance(outcome, errors.Uncertain):
                assert self.stop_cause in ("cancel", "signal")
                assert writes[number] <= 1
            elif isinstance(outcome, errors.Rejected):
                assert number in self.invalid | self.rejected
                assert writes[number] == 0
            else:
                assert writes[number] == 1
        return reports

    def _add_incomplete(self, incomplete, raised_error):
        if isinstance(raised_error, errors.Incomplete):
            assert incomplete is raised_error
        elif self.stop_cause != "cancel":
            assert incomplete.__cause__ is raised_error
            assert raised_error is self.exception or isinstance(raised_error, errors.PermissionDenied)
        attempted = sorted(incomplete.results + incomplete.failures, key=lambda report: report[0])
        assert all(item is self.items[index] for index, item, _ in attempted)
        assert incomplete.attempted + len(incomplete.unsent) == self.yielded_count
        reports = [(index, outcome) for index, _, outcome in attempted]
        if self.stop_cause == "signal" and self.reports and self.reports[-1] in reports:
            # The signal arrived just as the callback returned, which the client cannot tell from an interrupted
            # callback.
            reports.remove(self.reports[-1])
        reports += [(self.numbers[id(item)], None) for item in incomplete.unsent]
        return sorted(self.reports + reports, key=lambda report: report[0])


@contextmanager
def signal_in_bulk_code(scenario):
    """Raise where Python runs signal handlers: at the start of a function, and after a call of a builtin."""

    def profile(frame, event, _):
        # The signal arrives after the call has started to read, and is not a second exception during the report.
        is_in_scope = scenario.yielded_count and not scenario.incomplete_reports and sys.exception() is None
        if is_in_scope and event in ("call", "c_return") and frame.f_code.co_filename.endswith(BULK_MODULES):
            scenario.maybe_interrupt("signal")

    with paused_collector():
        sys.setprofile(profile)
        try:
            yield
        finally:
            sys.setprofile(None)


def generate_scenarios(node, monkeypatch, stop_causes):
    for seed in SEEDS:
        print(f"seed {seed}")
        node.scenario = scenario = Scenario(seed, stop_causes)
        monkeypatch.setattr(pipeline, "MAX_BATCH_ITEMS", scenario.random.choice([3, 10, 10_000]))
        monkeypatch.setattr(pipeline, "WINDOW_REQUESTS_MIN", scenario.random.choice([2, 64]))
        monkeypatch.setattr(reader, "INPUT_CANCEL_GRACE_MS", scenario.random.choice([0, 5]))
        yield scenario


def count_outcomes(reports):
    return Counter(type(outcome).__name__ for _, outcome in reports)


EXPECTED_OUTCOME_TYPES = {"PutResult", "Outcome", "InvalidArgument", "LeaseNotFound", "Uncertain", "NoneType"}


@pytest.mark.slow
def test_sync_bulk_write_reports_each_item_once(monkeypatch):
    outcomes = Counter()
    stop_causes = ["input", "callback", "codec", "outage", "signal", "signal", "signal"]
    with CountingNode() as node, MetadataStore(node.endpoint, TIMEOUT_MS, codec=FailingCodec(node)) as store:
        for scenario in generate_scenarios(node, monkeypatch, stop_causes):
            raised_error = None
            try:
                with signal_in_bulk_code(scenario) if scenario.stop_cause == "signal" else nullcontext():
                    getattr(store, scenario.method)(scenario.generate(), **scenario.callbacks(scenario.report))
            except (ApplicationError, KeyboardInterrupt, errors.DanubeRaftError) as error:
                raised_error = error
            outcomes += count_outcomes(scenario.check(raised_error))
    assert outcomes.keys() == EXPECTED_OUTCOME_TYPES


async def wait_one_iteration():
    event = asyncio.Event()
    asyncio.get_running_loop().call_soon(event.set)
    await event.wait()


async def cancel_task(call, register_cancel):
    task = asyncio.create_task(call())
    register_cancel(task.cancel)
    await asyncio.wait([task])
    return asyncio.CancelledError() if task.cancelled() else task.result()


async def expire_timeout(call, register_cancel):
    def expire():
        with suppress(RuntimeError):  # the block has ended
            timeout.reschedule(0)

    try:
        async with asyncio.timeout(None) as timeout:
            register_cancel(expire)
            return await call()
    except TimeoutError as error:
        assert not asyncio.current_task().cancelling()
        return error


async def fail_sibling_task(call, register_cancel):
    async def fail():
        await should_fail.wait()
        raise ApplicationError

    should_fail = asyncio.Event()
    with pytest.raises(ExceptionGroup) as caught:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(call())
            group.create_task(fail())
            register_cancel(should_fail.set)
            task.add_done_callback(lambda _: should_fail.set())
    return caught.value if task.cancelled() else task.result()


async def run_async_scenario(store, scenario):
    """Return the exception that ended the call, or None."""
    loop, rng, progress = asyncio.get_running_loop(), scenario.random, asyncio.Event()

    async def generate_slowly():
        items = scenario.generate()
        for _ in range(len(scenario.items) + 1):
            # Like a producer that waits for acknowledgements, this one depends on batches that are not full.
            if rng.random() < 0.1:
                while len(scenario.reports) < scenario.yielded_count:
                    progress.clear()
                    await progress.wait()
            for _ in range(rng.choice([0, 0, 1, 10])):
                await wait_one_iteration()
            if (item := next(items, None)) is not None:
                yield item

    async def report(item, outcome):
        if rng.random() < 0.3:
            await wait_one_iteration()
        scenario.report(item, outcome)
        progress.set()

    async def call():
        items = generate_slowly() if rng.random() < 0.8 else scenario.generate()
        try:
            await getattr(store, scenario.method)(items, **scenario.callbacks(report))
        except (ApplicationError, KeyboardInterrupt, errors.DanubeRaftError) as error:
            return error
        return None

    def register_cancel(cancel):
        scenario.interrupt = lambda: loop.call_soon_threadsafe(cancel)

    return await asyncio.create_task(
        rng.choice([cancel_task, expire_timeout, fail_sibling_task])(call, register_cancel)
    )


@pytest.mark.slow
def test_async_bulk_write_reports_each_item_once(monkeypatch):
    outcomes = Counter()
    stop_causes = ["input", "callback", "codec", "outage", "cancel", "cancel", "cancel"]

    async def run(node):
        async with AsyncMetadataStore(node.endpoint, TIMEOUT_MS, codec=FailingCodec(node)) as store:
            for scenario in generate_scenarios(node, monkeypatch, stop_causes):
                async with asyncio.timeout(TIMEOUT_MS / 1000):
                    raised_error = await run_async_scenario(store, scenario)
                # The event loop closes an abandoned input in a task of its own.
                assert "danube-raft-bulk-input" not in {task.get_name() for task in asyncio.all_tasks()}
                outcomes.update(count_outcomes(scenario.check(raised_error)))

    with CountingNode() as node:
        asyncio.run(run(node))
    assert outcomes.keys() == EXPECTED_OUTCOME_TYPES
