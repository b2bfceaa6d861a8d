"""Simulations that deliberately corrupt one node's state. A digest must expose the divergence, and the node must
discard its state and load another. This must also work if the node is the leader, if it crashes at any step, and across
leader changes.
"""

from dataclasses import replace

import pytest
from falsified_snapshots import TRUE_VALUE, falsify

from danube_raft.config import Config
from tests.simulator.history import OK
from tests.simulator.memory_files import MemorySnapshots
from tests.simulator.schedule import MS, SECOND
from tests.simulator.settings import Options, choose
from tests.simulator.snapshot_steps import LOST
from tests.simulator.world import CLUSTER_ID, World

SECONDS = 12.0
LOOK_US = 5 * MS
DOWN_US = 300 * MS
WRITER, ASKER = 5_000, 5_001


def settings(seed, nodes):
    """Snapshots all the time, so that there is something to falsify, and a digest when it is asked for."""
    config = replace(
        Config(slow_request_ms=0),
        digest_ms=0,
        snapshot_log_bytes=1_000,
        snapshot_backoff_max_ms=100,
        snapshot_tail_entries=20,
        # Many chunks, so that there is time to disturb their transfer.
        snapshot_chunk_bytes=40,
        snapshot_window_chunks=1,
    )
    chosen = choose(Options(seed, nodes))
    return chosen._replace(
        config=config,
        snapshots=True,
        rate=20.0,
        padding_bytes=0,
        watchers=0,
        crowd=0,
        brokers=0,
        update=False,
        logins=False,
    )


class Director:
    """Makes one node wrong and has it found, step by step.

    What it changes is the past of a key, which no client looks at.
    """

    def __init__(self, world, *, leads, dies_at, leaders_die):
        self.world = world
        self.leads = leads
        self.dies_at = dies_at
        self.leaders_die = leaders_die
        self.victim = None
        self.led = False
        self.writer, self.asker = world._new_client(WRITER), world._new_client(ASKER)
        self._falsified = self._asked = False
        self._boot = 0
        world.schedule.at(SECOND, self.look)

    def look(self):
        self._act()
        self.world.schedule.after(LOOK_US, self.look)

    def _act(self):
        written = self.writer.operations
        if len(written) < 2 or written[-1].outcome != OK:
            if not self.writer.busy:
                value = TRUE_VALUE if not any(each.outcome == OK for each in written) else b"later"
                self.writer.begin("put", ("/truth", value), None, 5_000)
        elif not self._falsified:
            self._falsified = self._falsify()
        elif not self._asked:
            self._ask()
        else:
            self._watch()

    def _falsify(self):
        if not self._all_ready():
            # Who lacks something might get a snapshot of the wrong state.
            return False
        followers = [node for node in self.world.nodes.values() if node.up and node.role.role == "follower"]
        for node in followers:
            files = [bytes(node.disk.folder.files[name]) for name in node.disk.folder.whole]
            # With its whole log the node would make its state anew at once.
            is_purged = node.disk.bounds[0] and not node.disk.unsynced
            if is_purged and files and all(TRUE_VALUE in file and b"later" in file for file in files):
                node.crash()
                assert falsify(MemorySnapshots(node.disk.folder, CLUSTER_ID)) == len(files)
                self.victim = node
                self.world.checks.view.falsified.add(node.node_id)
                node.boot()
                return True
        return False

    def _ask(self):
        victim = self.victim
        if not self._all_ready():
            return
        if self.leads and victim.role.role != "leader":
            leader = victim.role.leader_id
            if leader:
                self.world.nodes[leader].hand_over(victim.node_id)
            return
        self.led = victim.role.role == "leader"
        if self.dies_at == "lost":
            self._set_trap(victim)
        self.asker.begin("digest", (), None, 5_000, recorded_args=("",))
        self._asked, self._boot = True, victim.boots

    def _all_ready(self):
        """Who has not caught up leaves a digest out."""
        return all(node.up and node._kv is not None and node._kv.ready for node in self.world.nodes.values())

    def _set_trap(self, victim):
        # Before what it says there can have arrived.
        victim.steps.set_trap(self.dies_at, lambda: self.world.schedule.after(1, self._die, victim))
        self.dies_at = ""

    def _die(self, node):
        node.crash()
        self.world.schedule.after(DOWN_US, node.boot_again, node.boots)

    def _watch(self):
        victim, digests = self.victim, self.world.checks.digests
        if victim.node_id in digests.given_up:
            again = victim.up and victim.boots > self._boot
            if again and self.dies_at:
                self._set_trap(victim)
            leader = next((node for node in self.world.nodes.values() if node.role.role == "leader"), None)
            if self.leaders_die and again and leader is not None and leader.up:
                self.leaders_die -= 1
                self._die(leader)
        elif digests.replaced and len(self.asker.operations) == 1 and self._all_ready():
            self.asker.begin("digest", (), None, 5_000, recorded_args=("",))


def directed(monkeypatch, seed, nodes=3, *, leads=False, dies_at="", leaders_die=0):
    """The world is run to its end: all replicas equal the log then, and every node serves."""
    monkeypatch.setattr("tests.simulator.world.choose", lambda options: settings(options.seed, nodes))
    world = World(Options(seed, nodes, SECONDS, ()))
    director = Director(world, leads=leads, dies_at=dies_at, leaders_die=leaders_die)
    world.run()
    digests = world.checks.digests
    assert director.victim is not None, "nothing was falsified"
    assert digests.replaced == 1
    assert director.victim.counts["without_state"] > 0
    assert not world.checks.view.falsified
    assert [operation.outcome for operation in director.asker.operations] == [OK, OK]
    first, last = (operation.result[0] for operation in director.asker.operations)
    assert len(digests.reports(first)) == nodes
    assert len(set(digests.reports(first).values())) == 2
    assert len(digests.reports(last)) == nodes
    assert len(set(digests.reports(last).values())) == 1
    return director


@pytest.mark.parametrize("seed", range(2))
def test_a_follower_gives_its_wrong_state_up_and_loads_another(seed, monkeypatch):
    directed(monkeypatch, seed, 3 if seed else 5)


def test_so_does_a_leader_and_another_node_leads(monkeypatch):
    director = directed(monkeypatch, 0, leads=True)
    assert director.led


def test_leaders_may_end_while_they_send_it_a_state(monkeypatch):
    director = directed(monkeypatch, 0, leaders_die=3)
    assert director.leaders_die == 0


@pytest.mark.parametrize("step", [*LOST, "stage", "staged", "load"])
def test_it_may_end_at_every_step(step, monkeypatch):
    director = directed(monkeypatch, 1, dies_at=step)
    assert director.victim.counts[f"stopped at {step}"] == 1
