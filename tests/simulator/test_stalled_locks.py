"""With default settings, the real client keeps a lock of the shortest guaranteed TTL while a quorum's disks hang."""

from functools import partial

import pytest

from danube_raft import AsyncMetadataStore
from danube_raft.client.core import link
from danube_raft.client.core.session import ClientSession
from danube_raft.client.state import State
from danube_raft.config import Config
from tests.simulator.connections import Connections
from tests.simulator.scenario import Scenario
from tests.simulator.schedule import SECOND
from tests.simulator.virtual_loop import SimulatedLink, StubContext, VirtualLoop, VirtualTimeModule

MIN_TTL_MS = 4_000
"""As in docs/concepts/guarantees.md."""
HANG_S = 20


class StalledQuorum(Scenario):
    name = "stalled quorum"
    is_supervised = True

    def __init__(self, seed):
        super().__init__(seed)
        self._connections = Connections(self.schedule, self._rng, self._fleet.nodes_by_endpoint, set(), 1_000)
        self._connections.heal()

    def _choose_config(self, _node_count):
        return Config(slow_request_ms=0)

    def _deliver_response(self, node_id, envelope, body, sent_at):
        return self._connections.send_to_client(envelope, body)

    def find_lost_ttls(self, ttls_ms):
        """Hold a lock of each TTL through a hang, and return the TTLs of those that were lost."""
        self._start_nodes(self._fleet.nodes.values())
        self.schedule.run_until(5 * SECOND)
        loop, tasks = VirtualLoop(self.schedule), []
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(link, "time", VirtualTimeModule(self.schedule))
            loop.call_soon(lambda: tasks.append(loop.create_task(self._hold_locks(loop, ttls_ms))))
            while not (tasks and tasks[0].done()):
                assert self.schedule.now < 10 * HANG_S * SECOND
                self.schedule.run_until(self.schedule.now + SECOND)
        return tasks[0].result()

    async def _hold_locks(self, loop, ttls_ms):
        store = AsyncMetadataStore(tuple(self._fleet.nodes_by_endpoint), key_file="")
        store._pool.session, channel = ClientSession(rng=self._rng), store._pool.channel
        channel.context.term()
        channel.context, channel.abandon = StubContext(), lambda: False
        channel.connect = partial(SimulatedLink, self._connections, 0, loop)
        async with store:
            locks = [await store.lock(f"/locks/{ttl_ms}", ttl_ms=ttl_ms).open() for ttl_ms in ttls_ms]
            await loop.sleep_virtual_time(1 + self._rng.random())
            nodes = list(self._fleet.nodes.values())
            for node in self._rng.sample(nodes, self._rng.randint(len(nodes) // 2 + 1, len(nodes))):
                node.disk.sync_hangs_until = self.schedule.now + HANG_S * SECOND
            await loop.sleep_virtual_time(HANG_S + 4)
            lost_ttls_ms = [lock.ttl_ms for lock in locks if lock.state is not State.CONNECTED]
            for lock in locks:
                await lock.aclose()
        return lost_ttls_ms


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 20))])
def test_lock_of_shortest_ttl_outlasts_hung_quorum(seed):
    assert StalledQuorum(seed).find_lost_ttls([MIN_TTL_MS]) == []
