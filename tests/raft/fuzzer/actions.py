"""The requests and the faults. To add one, write a function with `@action`.

An action gets the run and a running node, which is more often a leader than not. It returns whether it had an effect,
and the test fails if it never has one. The driver takes the node's output afterwards.
"""

from danube_raft.raft.output import PeerMessage
from danube_raft.wire import peer
from danube_raft.wire.entry import LEARNER, VOTER, Configuration, Member

ACTIONS = {}


def action(rate):
    """Register an action that is called `rate` times in 1,000 steps, before the seed scales that rate."""

    def register(function):
        ACTIONS[function] = rate
        return function

    return register


# ---------------------------------------------------------------- requests


@action(70)
def propose(run, node):
    """The client's node gets commit offers. The wall clock is arbitrary, because nothing may depend on it."""
    last_index = node.core.log.last_index
    for _ in range(run.rng.choice((1, 1, 4))):
        serial = next(run.serials)
        origin = (run.rng.choice(list(run.nodes)), 1, serial)
        node.core.propose(origin, b"%d" % serial, run.rng.randrange(1 << 40), run.now)
    return node.core.log.last_index > last_index


@action(70)
def read(run, node):
    """A read is usually forwarded to the node's own leader, but the core must be safe with any receiver."""
    core, read_id = node.core, (node.node_id, node.boot_epoch, next(run.serials))
    run.invariants.on_read(read_id)
    receiver = core.leader_id if run.rng.random() < 0.7 else run.rng.choice(run.leaders() or [node]).node_id
    if receiver in (0, node.node_id):
        core.read_index(read_id, run.now)
    else:
        run.network.post(node, PeerMessage(receiver, core.term, peer.ForwardReadIndex(read_id, not core.passive)))
    return True


@action(12)
def transfer_leadership(run, node):
    cause = run.rng.choice((peer.OPERATOR_REQUEST, peer.SLOW_NETWORK))
    return node.core.transfer_leadership(run.rng.choice((0, *run.nodes)), run.now, cause) is None


@action(8)
def take_over(run, node):
    """Campaign against a running leader without its consent, as after a delayed TimeoutNow."""
    term = node.core.term
    if node.core.role == "follower":
        node.core.step(peer.Header(0, node.core.leader_id, node.node_id, term, 0), peer.TimeoutNow(), run.now)
    return node.core.term > term


@action(12)
def change_membership(run, node):
    node_ids = sorted(run.rng.sample(list(run.nodes), max(run.rng.randint(1, len(run.nodes)) for _ in range(2))))
    members = [Member(i, run.rng.choice((VOTER, VOTER, VOTER, LEARNER)), f"r{i}", f"c{i}") for i in node_ids]
    return node.core.change_membership(Configuration(tuple(members)), 0, run.now) is None


@action(10)
def purge_log(run, node):
    core = node.core
    last_index = min(core.log.applied_index, core.log.durable_index)
    if last_index <= core.log.purged_index or core.log.is_installing_snapshot or core.passive:
        return False
    index = run.rng.randint(core.log.purged_index + 1, last_index)
    node.disk.snapshots.append(node.snapshot_at(index))
    node.purge(index)
    return True


# ---------------------------------------------------------------- network


@action(6)
def partition(run, node):
    """Separate the node and some others from the rest. A few links survive in one direction."""
    side = {node.node_id, *run.rng.sample(list(run.nodes), run.rng.randrange(len(run.nodes) // 2 + 1))}
    links = [(a, b) for a in run.nodes for b in run.nodes if (a in side) != (b in side)]
    run.network.cut_links = {link for link in links if run.rng.random() < 0.9}
    return True


@action(4)
def usurp_leader(run, node):
    """The leader appends entries that reach at most one follower, while another node campaigns."""
    if node.core.role != "leader":
        return False
    follower, usurper = run.rng.choices(run.running_nodes(), k=2)
    side = {node.node_id, follower.node_id}
    run.network.cut_links = {(a, b) for a in run.nodes for b in run.nodes if (a in side) != (b in side)}
    propose(run, node)
    has_campaigned = take_over(run, usurper)
    run.take_output(usurper)
    return has_campaigned


@action(8)
def heal_network(run, node):
    run.network.cut_links, run.network.delay_ms_by_sender = set(), {}
    return True


@action(3)
def delay_messages(run, node):
    run.network.delay_ms_by_sender = {node.node_id: run.rng.choice((40, 150, 500))}
    return True


@action(30)
def replay_message(run, node):
    candidates = run.network.sent[-run.rng.choice((10, 100, 1_000)) :]
    if candidates:
        run.network.schedule(*run.rng.choice(candidates))
    return bool(candidates)


@action(8)
def report_broken_link(run, node):
    report = run.rng.choice((node.core.report_disconnected, node.core.report_unreachable))
    report(run.rng.choice(list(run.nodes)), run.now)
    return True


# ---------------------------------------------------------------- disks and power


@action(6)
def stall_disk(run, node):
    run.disk_stalled_until[node.node_id] = run.now + run.rng.randrange(run.rng.choice((100, 1_200)))
    return True


@action(0.7)
def fill_disk(run, node):
    """The node is passive until its next restart, either at once or after it has restarted on the full disk."""
    if run.rng.random() < 0.5:
        node.core.become_passive(run.now)
    else:
        run.power_off(node, 0)
        run.boot(node, passive=True)
    return True


@action(8)
def cut_power(run, node):
    for victim in run.running_nodes() if run.rng.random() < 0.2 else [node]:
        run.power_off(victim, run.rng.randrange(run.rng.choice((10, 300))))
        run.counts["applied entries lost from a disk"] += victim.core.log.applied_index > victim.disk.last_index
    return True


@action(2)
def revert_disks(run, leader):
    """Revert every node that has entered the leader's term, and keep only the replies that the leader got in it.

    No other trace of the term remains, so all invariants still apply. The leader restarts first, and often wins the
    same term again.
    """
    term, running_nodes = leader.core.term, run.running_nodes()
    terms = {
        node: node.core.term if node in running_nodes else node.disk.hard_state.term for node in run.nodes.values()
    }
    if leader.core.role != "leader" or max(terms.values()) > term:
        return False
    old_disks = {node: run.disk_before_term[node.node_id] for node in terms if terms[node] == term}
    commit_index = run.invariants.commit_index_before(term)
    for node in terms:
        disk = old_disks.get(node, node.disk)
        known_indexes = [snapshot.index for snapshot in disk.snapshots]
        known_indexes.append(0 if node in old_disks else node.core.commit_index)
        if disk.hard_state.term >= term or max(known_indexes) > commit_index:
            return False  # a trace would remain
    for node, disk in old_disks.items():
        run.power_off(node, 0 if node is leader else run.rng.randrange(50, 140))
        node.disk = disk
    run.stale_replies = [
        (header, message)
        for header, message in run.network.sent
        if (header.receiver, header.term) == (leader.node_id, term)
        and isinstance(message, peer.VoteReply | peer.AppendReply | peer.HeartbeatReply)
    ]
    run.network.forget_terms_from(term)
    run.invariants.forget_terms_from(term)
    return True
