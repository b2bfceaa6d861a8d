"""Cluster bootstrapping: the nodes of a seed list agree on one cluster and on the node that initialises it.

Each node requests the identity of its seeds. Once all of them have replied recently, have the same seed list and are
not bound to a cluster, the node with the lowest ID becomes the initialiser. It creates a plan: a new cluster ID and a
configuration with all nodes. Each node promises to join that cluster and no other. When all have promised, the
initialiser joins the cluster. The others join once it is running.

Invariant: of two clusters with a common member, at most one is ever completed (joined by its initialiser).

- A promise is durable before any other node learns of it. The initialiser's own promise is durable before it sends the
  first PrepareInit.
- An initialiser abandons a plan (for a new one, or in favour of a lower node ID) only before it has joined, and does so
  durably. It never returns to that plan, because cluster IDs are random and only a plan's initialiser requests promises
  for it.
- A member is therefore released from its promise only when the initialiser itself reports that it is not bound to that
  cluster, in reply to a request sent after the promise. Such an initialiser can never complete the cluster. While the
  initialiser is unreachable or lost, the promise holds.

If a seed belongs to a running cluster, no new cluster is bootstrapped. This node joins the running cluster immediately
if a member has its address (meaning that this node has lost its disk), if it was started with `join`, or if the leader
invites it. Otherwise it waits and logs the command that adds it. With a cluster key, `join` has no effect: an admin
must add the node.

`seeds.py` tracks the seeds' replies. Consensus writes the first log entry.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from danube_raft.config import SEEDS_MAX, Config, is_address
from danube_raft.node.boot import asked_for
from danube_raft.node.bootstrap.seeds import Seeds
from danube_raft.node.handler import PEERS, FromPeer, Handler, SendFailed, ToPeer
from danube_raft.storage.data_dir import FOUNDING_MAX_BYTES, NODE_ID_LIMIT, DataDir
from danube_raft.wire import peer
from danube_raft.wire.codec import Malformed
from danube_raft.wire.entry import (
    LEARNER,
    VOTER,
    Configuration,
    FoundingRecord,
    Member,
    pack_configuration,
    unpack_configuration,
)

PREPARE_MS = 200
LOG_MS = 5_000
LOG_LATER_MS = 10_000
LOG_OFTEN = 12
"""How many times a reason is logged every `LOG_MS`; from then on, every `LOG_LATER_MS`."""

log = logging.getLogger("danube_raft.forming")


class Forming(Handler):
    """Handler of the bootstrap phase. It replies on PEERS, has one edge per seed, and keeps its state in `ledger`."""

    def __init__(
        self,
        config: Config,
        ledger: DataDir,
        random_below: Callable[[int], int],
        wall_clock_ms: Callable[[], int],
    ) -> None:
        identity = ledger.identity()
        assert identity is not None, "a node has an identity before it looks for a cluster"
        assert identity.cluster_id == 0, "a node that belongs to a cluster asks no seeds"
        super().__init__()
        self.waiting = ""
        """A human-readable description of what this node is waiting for."""
        self._ledger = ledger
        self._random_below = random_below
        self._wall_clock_ms = wall_clock_ms
        self._me = Member(identity.node_id, VOTER, config.raft_address, config.client_address, identity.key)
        self._seeds = Seeds(config.seed_nodes, self._me, has_keys=bool(config.cluster_key_file))
        self._joins = config.join and not config.cluster_key_file
        self._bound: FoundingRecord | None = None
        self._members: tuple[Member, ...] = ()
        self._promised: set[int] = set()
        self._refusals: dict[int, str] = {}
        # Random, so that a reply to a request of an earlier start is detected as stale.
        self._nonce = 1 + random_below(1 << 61)
        self._prepare_at = self._log_at = self._logged = self._now = 0
        promise = ledger.founding()
        if promise is not None:
            self._take_on(promise)

    def receive(self, edge: str, message: Any, now: int) -> None:
        """Process a request of another node, a reply of a seed, or a request that a link could not send."""
        self._now = now
        if self.done:
            return
        if edge == PEERS:
            self._question(message)
        elif isinstance(message, SendFailed):
            if isinstance(message.message, peer.GetNodeInfo):
                self._seeds.unsent(edge, now)
        elif isinstance(message.message, peer.NodeInfo):
            if self._seeds.receive(edge, message.message, now):
                self._node_info_received(message.message)
        elif isinstance(message.message, peer.PrepareInitReply):
            self._promise_of(message.header.sender, message.message)

    def tick(self, now: int) -> None:
        """Send the requests that are due, take the next possible step, and log what is missing."""
        self._now = now
        if self.done:
            return
        for seed in self._seeds.others:
            if now >= seed.ask_at:
                self._nonce += 1
                seed.ask(self._nonce, now)
                self._send(seed.edge, 0, peer.GetNodeInfo(self._nonce))
        reasons = self._advance(now)
        if not self.done:
            self._log_reason("; ".join(reasons), now)

    def next_timer(self) -> int:
        """When the next request, retry or log line is due. The last turn has done what was due before."""
        wakes = [self._prepare_at, self._log_at, *[seed.ask_at for seed in self._seeds.others]]
        return min(wake for wake in wakes if wake > self._now)

    # ---------------------------------------------------------------- requests of other nodes

    def _question(self, item: FromPeer) -> None:
        header, message = item.header, item.message
        reply: peer.Message
        if isinstance(message, peer.GetNodeInfo):
            reply = self._node_info(message.nonce)
        elif isinstance(message, peer.PrepareInit):
            reply = self._prepare(header, message)
        elif isinstance(message, peer.Invite):
            reply = self._invited(header, message)
        else:
            return
        # Any promise is already on disk, so the reply reports nothing that a crash could undo.
        answer = peer.pack(peer.Header(0, self._me.node_id, header.sender, 0, 0), reply)
        self.outbox.append((PEERS, (item.envelope, answer)))

    def _node_info(self, nonce: int) -> peer.NodeInfo:
        bound, me = self._bound, self._me
        cluster_id, initialiser = (bound.cluster_id, bound.initialiser) if bound else (0, 0)
        return peer.NodeInfo(
            me.node_id,
            cluster_id,
            me.raft_addr,
            me.client_addr,
            self._seeds.addresses,
            False,
            initialiser,
            nonce,
            key=me.key,
        )

    def _prepare(self, header: peer.Header, message: peer.PrepareInit) -> peer.PrepareInitReply:
        asked = asked_for(header, message)
        refusal = self._unfit(asked) or self._bound_otherwise(asked)
        if refusal is None and asked != self._bound:
            self._bind(asked)
            log.info(
                "agreed to join cluster %d, which node %d is bootstrapping",
                asked.cluster_id,
                asked.initialiser,
            )
        return peer.PrepareInitReply(refusal is None, refusal or "", asked.cluster_id)

    def _invited(self, header: peer.Header, message: peer.Invite) -> peer.PrepareInitReply:
        """Process an invitation from the leader of a running cluster. The node joins after a seed's next reply."""
        promise = FoundingRecord(
            message.cluster_id,
            header.sender,
            message.configuration,
            self._wall_clock_ms(),
            message.kind == LEARNER,
        )
        reason = self._unfit_to_join(promise) or ""
        if not reason and self._bound is None:
            self._bind(promise)
            log.info("invited to cluster %d by node %d", message.cluster_id, header.sender)
        return peer.PrepareInitReply(not reason, reason, message.cluster_id)

    def _unfit_to_join(self, promise: FoundingRecord) -> str | None:
        """Why this node cannot join a running cluster on invitation; None: it can."""
        if self._bound is not None and self._bound.cluster_id != promise.cluster_id:
            return f"node {self._me.node_id} has already agreed to join cluster {self._bound.cluster_id}"
        members = unpack_configuration(promise.configuration).members
        if len(promise.configuration) > FOUNDING_MAX_BYTES or promise.initialiser not in {m.node_id for m in members}:
            return "the configuration is too large or does not include the leader"
        return None

    def _unfit(self, asked: FoundingRecord) -> str | None:
        """Why this node cannot promise to join such a cluster; None: it can."""
        if len(asked.configuration) > FOUNDING_MAX_BYTES or asked.cluster_id == 0 or asked.initialiser == 0:
            return "the bootstrap request is invalid"
        try:
            configuration = unpack_configuration(asked.configuration)
        except Malformed as error:
            return f"the configuration cannot be read: {error}"
        members = configuration.members
        ids = [member.node_id for member in members]
        if (
            configuration.outgoing
            or len(set(ids)) != len(ids)
            or len(ids) > SEEDS_MAX
            or configuration.voters != tuple(ids)
        ):
            return f"the initial configuration must contain only voters, and at most {SEEDS_MAX}"
        for member in members:
            if not (is_address(member.raft_addr) and is_address(member.client_addr)):
                return f"{_name(member)} has an address that other nodes cannot connect to"
        if self._me not in members:
            return f"the configuration does not include {_name(self._me)}, or has different addresses for it"
        if asked.initialiser not in ids or asked.initialiser == self._me.node_id:
            return f"the initialiser, node {asked.initialiser}, is not another member of the configuration"
        return None

    def _bound_otherwise(self, asked: FoundingRecord) -> str | None:
        bound = self._bound
        if bound is None or bound == asked:
            return None
        if bound.initialiser == self._me.node_id > asked.initialiser:
            # Of two competing plans, the lower node ID's wins. This node has not completed its own, and never will.
            return None
        return f"node {self._me.node_id} has already agreed to join cluster {bound.cluster_id}, which node {bound.initialiser} is bootstrapping"

    # ---------------------------------------------------------------- replies of seeds

    def _node_info_received(self, info: peer.NodeInfo) -> None:
        bound = self._bound
        if bound is None or bound.initialiser == self._me.node_id:
            return
        if info.initialised and info.cluster_id == bound.cluster_id:
            self._join(bound)
        elif info.node_id == bound.initialiser and info.cluster_id != bound.cluster_id:
            # This reply postdates the promise, because a promise makes the replies to all earlier requests stale.
            log.info(
                "node %d abandoned bootstrapping cluster %d: this node is free to join another cluster",
                info.node_id,
                bound.cluster_id,
            )
            self._bound, self._members = None, ()

    def _promise_of(self, node_id: int, reply: peer.PrepareInitReply) -> None:
        bound = self._bound
        if bound is None or bound.initialiser != self._me.node_id or reply.cluster_id != bound.cluster_id:
            return
        if reply.promised:
            self._promised.add(node_id)
        else:
            self._refusals[node_id] = reply.reason

    # ---------------------------------------------------------------- steps

    def _advance(self, now: int) -> list[str]:
        """Take the next possible step. Returns what the node waits for."""
        bound = self._bound
        running = self._seeds.running(now)
        if running and (bound is None or bound.initialiser == self._me.node_id):
            return self._find_place(running)
        if bound is None:
            return self._gather(now)
        if bound.initialiser != self._me.node_id:
            return [self._initialiser_of(bound, now)]
        if self._seeds.disagree(self._members):
            # A member was replaced or has a new address, so this plan cannot be completed.
            obstacles = self._seeds.obstacles(now)
            if obstacles:
                return obstacles
            self._plan(now)
        return self._collect(now)

    def _find_place(self, running: list[peer.NodeInfo]) -> list[str]:
        """Join the cluster of the seeds, if this node may. Returns what it waits for."""
        newest = max(running, key=lambda info: info.configuration_index)
        other = next((info for info in running if info.cluster_id != newest.cluster_id), None)
        if other is not None:
            reason = (
                f"{newest.raft_addr} belongs to cluster {newest.cluster_id} and {other.raft_addr} to cluster {other.cluster_id}: "
                "waiting for all seed nodes to belong to one cluster"
            )
            return [reason]
        if not newest.configuration_index:
            return [f"waiting for {newest.raft_addr} (node {newest.node_id}) to elect a leader"]
        configuration = unpack_configuration(newest.configuration)
        had_place = any(member.raft_addr == self._me.raft_addr for member in configuration.members)
        if not (self._joins or had_place):
            reason = (
                f"cluster {newest.cluster_id} is already running at {newest.raft_addr}, and this node is not a member. To add it: "
                f"danube-raft members add {self._me.raft_addr} --endpoints {newest.client_addr}"
            )
            return [reason]
        packed = pack_configuration(Configuration(configuration.members))
        promise = FoundingRecord(newest.cluster_id, newest.node_id, packed, self._wall_clock_ms())
        self._bind(promise)
        self._join(promise)
        return []

    def _gather(self, now: int) -> list[str]:
        """Wait for all seeds while this node is unbound. The node with the lowest ID then creates a plan.

        If another node has already created a plan, wait for its initialiser.
        """
        obstacles = self._seeds.obstacles(now)
        if obstacles:
            return obstacles
        bound = next((info for info in self._seeds.answers() if info.cluster_id), None)
        members = self._seeds.members()
        first = members[0].node_id if bound is None else bound.leader_id or bound.node_id
        if first != self._me.node_id:
            known = next((_name(member) for member in members if member.node_id == first), f"node {first}")
            return [f"waiting for {known} to bootstrap the cluster"]
        self._plan(now)
        return self._collect(now)

    def _plan(self, now: int) -> None:
        cluster_id = 1 + self._random_below(NODE_ID_LIMIT - 1)
        packed = pack_configuration(Configuration(self._seeds.members()))
        self._bind(FoundingRecord(cluster_id, self._me.node_id, packed, self._wall_clock_ms()))
        self._prepare_at = now
        log.info("bootstrapping cluster %d with %s", cluster_id, ", ".join(map(_name, self._members)))

    def _collect(self, now: int) -> list[str]:
        """Request the missing promises. If all members have promised, join the cluster."""
        bound = self._bound
        assert bound is not None
        missing = [member for member in self._members if member != self._me and member.node_id not in self._promised]
        if not missing:
            self._join(bound)
            return []
        if now >= self._prepare_at:
            self._prepare_at = now + PREPARE_MS
            for member in missing:
                seed = self._seeds.of_node(member.node_id)
                if seed is not None:
                    prepare = peer.PrepareInit(bound.cluster_id, bound.configuration, bound.wall_ms)
                    self._send(seed.edge, member.node_id, prepare)
        return [self._unpromised(member, now) for member in missing]

    def _bind(self, founding: FoundingRecord) -> None:
        self._ledger.promise(founding)
        self._take_on(founding)
        self._seeds.forget_questions(self._now)

    def _take_on(self, founding: FoundingRecord) -> None:
        self._bound = founding
        self._members = unpack_configuration(founding.configuration).members
        self._promised.clear()
        self._refusals.clear()

    def _join(self, founding: FoundingRecord) -> None:
        self._ledger.join_cluster(founding.cluster_id)
        self.done = True
        self.waiting = ""
        log.info("joined cluster %d with members %s", founding.cluster_id, ", ".join(map(_name, self._members)))

    def _send(self, edge: str, receiver: int, message: peer.Message) -> None:
        self.outbox.append((edge, ToPeer(peer.Header(0, self._me.node_id, receiver, 0, 0), message)))

    # ---------------------------------------------------------------- reasons for waiting

    def _unpromised(self, member: Member, now: int) -> str:
        seed = self._seeds.of_node(member.node_id)
        if seed is None or not seed.is_recent(now):
            return f"waiting for {_name(member)} to respond"
        refusal = self._refusals.get(member.node_id)
        return f"waiting for {_name(member)} to agree to join" + (f" ({refusal})" if refusal else "")

    def _initialiser_of(self, bound: FoundingRecord, now: int) -> str:
        member = next(member for member in self._members if member.node_id == bound.initialiser)
        seed = self._seeds.of_node(member.node_id)
        waiting = f"waiting for {_name(member)} to bootstrap the cluster"
        if seed is not None and seed.is_recent(now):
            return waiting
        there = self._seeds.at(member.raft_addr)
        if there is not None and there.node_id != member.node_id:
            return (
                f"{waiting}; node {there.node_id} now responds at that address. If the data of node {member.node_id} is lost, "
                "empty this node's data directory, which is bound to that cluster, and restart this node"
            )
        return f"{waiting}; it is not responding"

    def _log_reason(self, reason: str, now: int) -> None:
        if reason != self.waiting:
            self.waiting, self._logged = reason, 0
        elif now < self._log_at:
            return
        self._logged += 1
        self._log_at = now + (LOG_MS if self._logged <= LOG_OFTEN else LOG_LATER_MS)
        log.info("%s", reason)


def _name(member: Member) -> str:
    return f"{member.raft_addr} (node {member.node_id})"
