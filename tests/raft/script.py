"""The language of tests/raft/scripts: commands, `----`, and the expected output of the cores.

A block consists of command lines, a `----` line, the expected output, and an empty line. Lines that start with `#` are
comments. Every command that touches a core takes its output immediately and prints it, one line per fact. A node's
random timeout is the minimum plus 10 ms times its ID.

    nodes 1 2 3 [setting=value…]       fresh nodes, not in any cluster yet
    log N term… · term N term · purged N index
                                       what N's disk holds (terms from index 1 on), before `restart`
    bootstrap N… · load N… · restart N…
    propose N text [count] · read N counter · applied N index · unreachable N peer
    transfer N peer                    transfer leadership (0: to the best candidate)
    step_down N                        a leader leaves
    ack N [count] · chunk N            the disk completes writes / serves ReadLogs
    time ms · timer N…                 the clock moves / runs what is due
    deliver|drop|duplicate [A->B] [Kind]     messages in flight; `*` is any node; all of them if nothing is named
    settle                             deliver, ack, read, apply until nothing moves; prints roles and commits only
    inflight · status N… · entries N… · clock N · progress N
"""

from dataclasses import replace

from danube_raft.config import NEVER, Config
from danube_raft.wire.entry import (
    KIND_BATCH,
    KIND_CONFIGURATION,
    KIND_NOOP,
    NO_ORIGIN,
    Entry,
    HardState,
    pack_configuration,
)

from .world import Node, World, voters

KIND_NAMES = {KIND_NOOP: "no-op", KIND_BATCH: "batch", KIND_CONFIGURATION: "configuration"}


class FixedRandom:
    """Returns the minimum plus 10 ms times the node ID, so that no two nodes get the same timeout."""

    def __init__(self, node_id):
        self._node_id = node_id

    def randrange(self, start, stop):
        return min(start + 10 * self._node_id, stop - 1)


def run(path):
    """The script at `path`, with the cores' actual output in place of the expected output."""
    script = Script()
    result = []
    commands = []
    is_skipping = False
    for line in path.read_text().splitlines():
        if is_skipping:
            is_skipping = line != ""
            if not is_skipping:
                result.append("")
        elif line == "----":
            result.append(line)
            for command in commands:
                result += script.command(command)
            commands, is_skipping = [], True
        else:
            result.append(line)
            if line and not line.startswith("#"):
                commands.append(line)
    assert not commands, f"{path.name}: commands at the end without ----"
    return "\n".join(result).rstrip("\n") + "\n"


class Script:
    """Runs the commands of a script against a simulated cluster."""

    def __init__(self):
        self.world = World()
        self.quiet = False
        self.lines = []

    def command(self, line):
        """Run one command and return what it printed."""
        self.lines = []
        name, *words = line.split()
        method = getattr(self, f"do_{name}")
        method(words)
        return self.lines

    # ---------------------------------------------------------------- nodes

    def do_nodes(self, words):
        settings = {key: int(value) for key, _, value in (word.partition("=") for word in words if "=" in word)}
        config = replace(Config(heartbeat_ms=100), **settings)
        for word in words:
            if "=" not in word:
                node_id = int(word)
                self.world.nodes[node_id] = Node(self.world, node_id, config, FixedRandom(node_id))

    def do_log(self, words):
        """The disk of node N holds entries of these terms, the first one being the configuration."""
        node, terms = self._node(words[0]), [int(word) for word in words[1:]]
        payload = pack_configuration(voters(self.world.nodes))
        for index, term in enumerate(terms, 1):
            kind = KIND_CONFIGURATION if index == 1 else KIND_BATCH
            node.disk.log[index] = Entry(index, term, kind, 0, 0, NO_ORIGIN, payload if index == 1 else b"%d" % term)
        node.disk.hard_state = HardState(terms[-1], 0)

    def do_term(self, words):
        self._node(words[0]).disk.hard_state = HardState(int(words[1]), 0)

    def do_purged(self, words):
        node, index = self._node(words[0]), int(words[1])
        node.disk.snapshot_configuration = ((1, node.disk.log[1].payload),)
        node.disk.purged = (index, node.disk.log[index].term)
        for purged_index in range(1, index + 1):
            del node.disk.log[purged_index]

    def do_restart(self, words):
        for node in self._nodes(words):
            node.start()
            self._print_output(node)

    def do_bootstrap(self, words):
        for node in self._nodes(words):
            node.core.bootstrap(voters(self.world.nodes), 0, self.world.now)
            self._print_output(node)

    def do_load(self, words):
        for node in self._nodes(words):
            node.load()
            self._print_output(node)

    # ---------------------------------------------------------------- inputs

    def do_propose(self, words):
        node, text = self._node(words[0]), words[1]
        payload = b"x" * int(text.removeprefix("bytes=")) if text.startswith("bytes=") else text.encode()
        for _ in range(int(words[2]) if len(words) > 2 else 1):
            rejection = node.core.propose((node.node_id, node.boot_epoch, 1), payload, 0, self.world.now)
            if rejection is not None:
                self._print(f"{node.node_id}: rejected {rejection.reason}, hint {rejection.hint}")
        self._print_output(node)

    def do_read(self, words):
        node = self._node(words[0])
        node.core.read_index((node.node_id, node.boot_epoch, int(words[1])), self.world.now)
        self._print_output(node)

    def do_applied(self, words):
        node = self._node(words[0])
        node.core.on_applied(int(words[1]))
        self._print_output(node)

    def do_unreachable(self, words):
        node = self._node(words[0])
        node.core.report_unreachable(int(words[1]), self.world.now)
        self._print_output(node)

    def do_transfer(self, words):
        node = self._node(words[0])
        rejection = node.core.transfer_leadership(int(words[1]), self.world.now)
        if rejection is not None:
            self._print(f"{node.node_id}: rejected {rejection.reason}, hint {rejection.hint}")
        self._print_output(node)

    def do_step_down(self, words):
        for node in self._nodes(words):
            node.core.step_down(self.world.now)
            self._print_output(node)

    def do_ack(self, words):
        node = self._node(words[0])
        for _ in range(int(words[1]) if len(words) > 1 else len(node.disk.pending)):
            node.sync()
        self._print_output(node)

    def do_chunk(self, words):
        node = self._node(words[0])
        for _ in range(len(node.log_reads)):
            node.serve_log_read()
        self._print_output(node)

    def do_time(self, words):
        self.world.now += int(words[0])
        self._print(f"time {self.world.now}")

    def do_timer(self, words):
        for node in self._nodes(words):
            node.core.tick(self.world.now)
            self._print_output(node)
            tick_at = node.core.next_tick_at()
            self._print(f"{node.node_id}: next timer {'never' if tick_at == NEVER else tick_at}")

    # ---------------------------------------------------------------- network

    def do_deliver(self, words):
        for header, message in self._pop_messages(words):
            node = self.world.deliver(header, message)
            if node is not None:
                self._print_output(node)

    def do_drop(self, words):
        self._pop_messages(words)

    def do_duplicate(self, words):
        matching = self._pop_messages(words)
        self.world.inflight += matching + matching

    def do_inflight(self, words):
        for header, message in self.world.inflight:
            self._print(f"{header.sender}->{header.receiver} term {header.term} {self._describe_message(message)}")

    def do_settle(self, words):
        self.quiet = True
        for _ in range(10_000):
            if not self._step_once() and not self._flush_deferred():
                break
        else:
            raise AssertionError("the cluster does not become quiescent")
        self.quiet = False

    def _flush_deferred(self):
        deferring_nodes = [node for node in self.world.nodes.values() if node.has_deferred_messages()]
        for node in deferring_nodes:
            self.world.now = max(self.world.now, node.core.next_tick_at())
            node.core.tick(self.world.now)
            self._print_output(node)
        return bool(deferring_nodes)

    def _step_once(self):
        has_progress = bool(self.world.inflight)
        self.do_deliver([])
        for node in self.world.nodes.values():
            while node.disk.pending or node.log_reads:
                has_progress = True
                if node.disk.pending:
                    node.sync()
                else:
                    node.serve_log_read()
                self._print_output(node)
            if node.read_or_apply():
                has_progress = True
                self._print_output(node)
        return has_progress

    def _pop_messages(self, words):
        route = next((word for word in words if "->" in word), "*->*")
        kinds = {word for word in words if "->" not in word}
        sender, receiver = route.split("->")
        matching = []
        remaining = []
        for header, message in self.world.inflight:
            is_match = (
                sender in ("*", str(header.sender))
                and receiver in ("*", str(header.receiver))
                and (not kinds or type(message).__name__ in kinds)
            )
            (matching if is_match else remaining).append((header, message))
        self.world.inflight[:] = remaining
        return matching

    # ---------------------------------------------------------------- inspection

    def do_status(self, words):
        for node in self._nodes(words):
            core = node.core
            self._print(
                f"{node.node_id}: {core.role}, term {core.term}, vote {core._state.vote}, leader {core.leader_id}, "
                f"last {core.log.last_index}, durable {core.log.durable_index}, commit {core.commit_index}, "
                f"applied {core.log.applied_index}, held {len(core._state.writes.held_messages)}"
            )

    def do_entries(self, words):
        for node in self._nodes(words):
            log = node.core._state.log
            terms = " ".join(str(log.term(i)) for i in range(log.purged_index + 1, log.last_index + 1))
            self._print(f"{node.node_id}: terms {terms}")

    def do_clock(self, words):
        node = self._node(words[0])
        self._print(f"{node.node_id}: cluster time {node.core.cluster_time(self.world.now)}")

    def do_progress(self, words):
        leader_state = self._node(words[0]).core._state.leader_state
        assert leader_state is not None
        for to, progress in leader_state.peers.items():
            self._print(
                f"{to}: {progress.state}, match {progress.match_index}, next {progress.next_index}, in flight "
                f"{len(progress.inflight)} ({progress.inflight_bytes} bytes){', paused' if progress.paused else ''}"
            )

    def _print_output(self, node):
        output = node.execute_output()
        for line in self._describe(node, output):
            self._print(f"{node.node_id}: {line}")

    def _describe(self, node, output):
        lines = []
        if output.role is not None:
            role = output.role
            lines.append(f"now {role.role}, term {role.term}, leader {role.leader_id}")
        if output.write is not None and not self.quiet:
            write = output.write
            parts = [f"write {write.seq}:"]
            if write.truncate_from:
                parts.append(f"truncate from {write.truncate_from}")
            parts.append(_format_entries(write.entries))
            if write.hard_state is not None:
                parts.append(f"term {write.hard_state.term} vote {write.hard_state.vote}")
            lines.append(" ".join(part for part in parts if part))
        if not self.quiet:
            lines += [
                f"-> {outgoing.receiver} term {outgoing.term} {self._describe_message(outgoing.message)}"
                for outgoing in output.messages
            ]
            lines += [f"read log {request.first} to {request.last}" for request in output.log_reads]
        if output.committed:
            lines.append(f"committed {_format_entries(output.committed)}")
        lines += [f"read {read_id[2]} returned {index}" for read_id, index in output.read_results]
        return lines

    def _describe_message(self, message):
        name = type(message).__name__
        fields = message._asdict()
        entries = fields.pop("entries", None)
        fields.pop("attempt", None)
        fields.pop("boot_nonce", None)
        fields.pop("receiver_nonce", None)
        fields.pop("supports_chunks", None)
        fields.pop("purged_index", None)
        # Unusual values are printed only when they occur.
        space_fields = ("low_space", "low_space_node_ids", "memory_capacity_bytes", "memory_node_id", "is_memory_full")
        for field in (*space_fields, "offer_index", "received_index", "disk_latency_ms", "cause", "unused"):
            if not fields.get(field):
                fields.pop(field, None)
        text = " ".join(f"{key}={value}" for key, value in fields.items())
        return f"{name} {text}" + ("" if entries is None else f" {_format_entries(entries) or '(empty)'}")

    # ---------------------------------------------------------------- helpers

    def _print(self, line):
        self.lines.append(line)

    def _node(self, word):
        return self.world.nodes[int(word)]

    def _nodes(self, words):
        return [self._node(word) for word in words] or list(self.world.nodes.values())


def _format_entries(entries):
    """A few entries in full, many as a range: index/term and what is in it."""
    if len(entries) > 4:
        return f"{entries[0].index}/{entries[0].term} … {entries[-1].index}/{entries[-1].term}"
    return " ".join(f"{entry.index}/{entry.term}({_format_content(entry)})" for entry in entries)


def _format_content(entry):
    if entry.kind != KIND_BATCH:
        return KIND_NAMES[entry.kind]
    return entry.payload.decode() if len(entry.payload) <= 20 else f"{len(entry.payload)} bytes"
