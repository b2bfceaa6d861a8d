"""A fake node: a thread with a ROUTER socket and a dict. It follows the protocol unless its script says otherwise.

`script` has one step for each of the next requests:

    OK                   respond normally
    DROP                 send no response
    HOLD                 withhold the response until `release` is called
    DISCONNECT           send no response, and close and reopen the port
    reject_with(error)   respond with this error

Every request is validated as a real node would, and recorded in `requests`. Other threads access the node through
`run_on_thread`. With cluster secrets, the node uses CURVE and accepts the public keys in `authorized_keys`.
"""

import math
import os
import queue
import threading
import time
from collections import deque
from typing import Any

import zmq
from zmq.utils import z85

from danube_raft.client.core import cluster
from danube_raft.errors import ClusterIdMismatch, DanubeRaftError, InvalidArgument
from danube_raft.wire import client as wire
from danube_raft.wire import codec, credentials
from danube_raft.wire.declarations import WRITE
from danube_raft.wire.operations import OPERATIONS
from tests.support.nodes.ports import free_ports

TIMEOUT_S = 10.0
CLUSTER_ID = 77
NODE_ID = 3
RAFT_ADDR = "host3:7650"
MEMBER = {
    "node_id": NODE_ID,
    "raft_addr": RAFT_ADDR,
    "client_addr": "",
    "kind": "voter",
    "is_leader": True,
    "match_index": 9,
}

OK = "ok"
DROP = "lost"
HOLD = "hold"
DISCONNECT = "cut"
HANDSHAKE_MS = 400
"""How long a full port waits before it closes a connection that it does not accept. As on a real node, this exceeds the
timeout of the client's port probe, which would otherwise take a slow node for a node of another cluster."""


def reject_with(error):
    """Return a script step that responds with this error."""
    return error


class FakeNode:
    """A context manager that serves on a loopback port."""

    def __init__(self, page_size=3, secrets=(), authorized_keys=(), full=False):
        self.secrets = secrets
        """The cluster secrets. The port uses the first. A change takes effect at the next `open_port`."""
        self.authorized_keys = set(authorized_keys)
        self.rejected_connections = 0
        """The number of connections whose access key was rejected."""
        self.cluster_id = CLUSTER_ID
        self.replaced_cluster_ids = ()
        self.revision = 1
        self.records = {}
        self.full = full
        """Whether the port is at its connection limit. It closes new connections after `HANDSHAKE_MS`."""
        self.counters = {}
        self.applied = {}
        self.requests = []
        self.script = deque()
        self.streams = {}  # request id of each watch -> its connection
        self.bodies = []  # bytes of each message
        self.connections = set()
        self.leader = NODE_ID
        self.term = 1
        self.member_change_waits = deque()
        """The progress in each response to a membership change: (reason, remaining entries, remaining bytes).

        When none is left, the change is reported as done.
        """
        self._polls = []  # (deadline, connection, request ID)
        self.page_size = page_size
        self.sends_initial_progress = True  # a new watch starts with a progress frame
        self._held_replies = []
        self._jobs = queue.SimpleQueue()
        self._wake_read, self._wake_write = os.pipe()
        self._context = zmq.Context()
        self._zap_socket = self._context.socket(zmq.ROUTER)
        self._zap_socket.linger = 0
        self._zap_socket.bind("inproc://zeromq.zap.01")
        self._socket = self._new_socket()
        (self._port,) = free_ports(1)  # an ephemeral port could be taken by another process while it is closed
        self._socket.bind(f"tcp://127.0.0.1:{self._port}")
        self.endpoint = f"127.0.0.1:{self._port}"
        self._request_arrived = threading.Condition()
        self._thread = threading.Thread(target=self._serve, name="fake-node", daemon=True)
        self._failure = None

    def _new_socket(self):
        socket = self._context.socket(zmq.ROUTER)
        socket.linger = 0
        if self.full:
            socket.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_MS)
        if self.secrets:
            socket.curve_server = True
            socket.curve_secretkey = credentials.derive_secret(self.secrets[0], credentials.CLIENT_PORT_LABEL)
            socket.setsockopt(zmq.ZAP_DOMAIN, b"clients")
        return socket

    # ---------------------------------------------------------------- test interface

    def run_on_thread(self, job):
        outcome = queue.SimpleQueue()
        self._jobs.put((job, outcome))
        os.write(self._wake_write, b"x")
        return outcome.get(timeout=TIMEOUT_S)

    def until(self, condition, description="a condition"):
        """Wait until `condition` holds. It is evaluated after each request."""
        deadline = time.monotonic() + TIMEOUT_S
        with self._request_arrived:
            while not (value := condition()):
                remaining = deadline - time.monotonic()
                assert remaining > 0, f"waited {TIMEOUT_S} s for {description}; requests: {self.requests}"
                self._request_arrived.wait(remaining)
            return value

    def requests_for(self, op):
        return [request for request in list(self.requests) if request[wire.OP] == op]

    def release(self):
        self.run_on_thread(self._release)

    def _release(self):
        for connection, body in self._held_replies:
            self._socket.send_multipart([*connection, body])
        self._held_replies.clear()

    def send_frame(self, *result, watch=None, times=1):
        """Send a stream reply to one watch, by default the newest."""
        self.run_on_thread(lambda: self._stream(watch, [self._reply(0, 0, *result)[2:]] * times))

    def _stream(self, watch, tails):
        request_id = watch or max(self.streams)
        for tail in tails:
            body = codec.pack((wire.VERSION, request_id, *tail))
            self._socket.send_multipart([*self.streams[request_id], body])

    def fail_stream(self, error):
        """Close the newest watch with an error."""
        self.run_on_thread(lambda: self._stream(None, [self._reply(0, error.code, error.message, error.details)[2:]]))

    def set_leader(self, leader, term):
        """Report this leader and term from now on, and complete the pending polls."""
        self.run_on_thread(lambda: self._set_leader(leader, term))

    def _set_leader(self, leader, term):
        self.leader, self.term = leader, term
        self._complete_polls(math.inf)

    def _complete_polls(self, now):
        for deadline, connection, request_id in list(self._polls):
            if deadline <= now:
                self._polls.remove((deadline, connection, request_id))
                body = codec.pack(self._reply(request_id, 0, self.leader, self.term, "role"))
                self._socket.send_multipart([*connection, body])

    def close_port(self):
        """Close the port; all connections and watches are lost."""
        self.run_on_thread(self._close_port)

    def _close_port(self):
        self._poller.unregister(self._socket)
        self._socket.close()
        self.streams.clear()
        self._held_replies.clear()
        self._polls.clear()

    def open_port(self):
        self.run_on_thread(self._open_port)

    def _open_port(self):
        self._socket = self._new_socket()
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            try:
                self._socket.bind(f"tcp://127.0.0.1:{self._port}")
                break
            except zmq.ZMQError:
                # The old listener is closed by ZeroMQ's own thread, a moment later.
                assert time.monotonic() < deadline
        self._poller.register(self._socket, zmq.POLLIN)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, kind, error, trace):
        self._jobs.put(None)
        os.write(self._wake_write, b"x")
        self._thread.join(TIMEOUT_S)
        assert not self._thread.is_alive()
        self._socket.close()
        self._zap_socket.close()
        self._context.term()
        os.close(self._wake_read)
        os.close(self._wake_write)
        if self._failure is not None:
            raise self._failure

    # ---------------------------------------------------------------- the thread

    def _serve(self):
        self._poller = zmq.Poller()
        self._poller.register(self._socket, zmq.POLLIN)
        self._poller.register(self._wake_read, zmq.POLLIN)
        self._poller.register(self._zap_socket, zmq.POLLIN)
        try:
            while True:
                next_deadline = min((deadline for deadline, *_ in self._polls), default=None)
                remaining = (
                    None if next_deadline is None else max(0, math.ceil((next_deadline - time.monotonic()) * 1000))
                )
                events = self._poller.poll(remaining)
                self._complete_polls(time.monotonic())
                for source, _ in events:
                    if source == self._wake_read:
                        os.read(self._wake_read, 1)
                        if (job := self._jobs.get()) is None:
                            return
                        job[1].put(job[0]())
                    elif source is self._zap_socket:
                        self._authenticate(*self._zap_socket.recv_multipart())
                    elif source is self._socket and not source.closed:  # a job may just have closed it
                        *envelope, body = self._socket.recv_multipart()
                        self._handle_body(tuple(envelope), body)
        except BaseException as failure:  # noqa: BLE001 -- raised at the end of the test
            self._failure = failure

    def _authenticate(self, sender, _, version, number, *details):
        is_authorized = z85.encode(details[-1]).decode() in self.authorized_keys
        self.rejected_connections += not is_authorized
        status = (b"300" if self.full else b"200") if is_authorized else b"400"
        reply = (version, number, status, b"", b"", b"")
        self._zap_socket.send_multipart([sender, b"", *reply])

    def _handle_body(self, connection, body):
        replies = []
        self.bodies.append(len(body))
        self.connections.add(connection)
        for raw in codec.unpack_stream(body):
            request = wire.check(raw)
            # A store with several endpoints queries their cluster IDs. That query consumes no script step.
            is_cluster_query = (request[wire.OP], request[wire.ARGS :]) == ("leadership_poll", (0, 0, 0))
            is_cluster_query = is_cluster_query and request[wire.TIMEOUT_MS] <= cluster.POLL_TIMEOUT_MS
            step = self.script.popleft() if self.script and not is_cluster_query else OK
            reply = self._step(step, connection, request)
            if reply is not None:
                replies.append(reply)
            with self._request_arrived:
                self.requests.append(request)
                self._request_arrived.notify_all()
        if replies:
            self._socket.send_multipart([*connection, b"".join(replies)])

    def _step(self, step, connection, request):
        request_id = request[wire.REQUEST_ID]
        if isinstance(step, DanubeRaftError):
            return codec.pack(self._reply(request_id, step.code, step.message, step.details))
        if step == DROP:
            return None
        if step == DISCONNECT:
            self._close_port()
            self._open_port()
            return None
        if callable(step):
            return step(request)
        result = self._execute(connection, request)
        if result is None:
            return None
        if isinstance(result, DanubeRaftError):
            return codec.pack(self._reply(request_id, result.code, result.message, result.details))
        body = codec.pack(self._reply(request_id, 0, *result))
        if step == HOLD:
            self._held_replies.append((connection, body))
            return None
        return body

    def _reply(self, request_id, status, *result):
        return (wire.VERSION, request_id, status, self.cluster_id, NODE_ID, 1, self.revision, *result)

    # ---------------------------------------------------------------- operations

    def _execute(self, connection, request):
        op, args, min_revision = request[wire.OP], request[wire.ARGS :], request[wire.MIN_REVISION]
        if min_revision is not None and min_revision[0] != self.cluster_id:
            return ClusterIdMismatch(f"this is cluster {self.cluster_id}, not {min_revision[0]}")
        if op.startswith("watch"):
            watch_result: tuple[Any, ...] | DanubeRaftError | None
            watch_result = self._watch(op, connection, request[wire.REQUEST_ID], args)
            return watch_result
        result: tuple[Any, ...]
        if op == "leadership_poll":
            return self._leadership_poll(connection, request[wire.REQUEST_ID], *args)
        if op not in OPERATIONS or OPERATIONS[op].kind != WRITE:
            result = getattr(self, f"_{op}")(*args)
            return result
        write_id = (request[wire.CLIENT_ID], request[wire.SERIAL])
        if write_id not in self.applied:
            self.applied[write_id] = getattr(self, f"_{op}")(*args)
        return self.applied[write_id]

    def _put(self, key, value, prev, ttl=0):
        self.revision += 1
        old = self.records.get(key)
        created, version = (old[2], old[4] + 1) if old else (self.revision, 1)
        self.records[key] = (key, value, created, self.revision, version, ttl, 1_700_000_000_000)
        return self.revision, version, old if prev else None

    def _put_with_ttl(self, key, value, ttl_ms, prev):
        return (*self._put(key, value, prev, ttl_ms), False)

    def _delete(self, key, prev):
        old = self.records.pop(key, None)
        self.revision += old is not None
        return int(old is not None), old if prev else None

    def _delete_prefix(self, prefix, _in_steps=False):
        matching = [key for key in self.records if key.startswith(prefix)]
        for key in matching:
            del self.records[key]
        self.revision += bool(matching)
        return (len(matching),)

    def _compare_and_swap(self, key, expected, new, ttl_ms):
        old = self.records.get(key)
        matches = old is None if expected is None else old is not None and expected in (old[1], old[3])
        if not matches:
            return False, 0, 0, old
        revision, version, _ = self._put(key, new, False, ttl_ms or 0)
        return True, revision, version, None

    def _allocate_id(self, counter, count):
        first = self.counters.get(counter, 1)
        self.counters[counter] = first + count
        return (first,)

    def _whoami(self):
        ports = [
            credentials.public_key(credentials.derive_secret(secret, credentials.CLIENT_PORT_LABEL))
            for secret in self.secrets
        ]
        return ({"client_port": ports},)

    def _compact(self, revision, strict):
        return (revision,)

    def _get(self, key, revision, watchable, max_bytes):
        return (self.records.get(key),)

    def _page_of_keys(self, prefix, token, limit, start="", end=None):
        size = min(limit or self.page_size, self.page_size)
        keys = sorted(
            key for key in self.records if key.startswith(prefix) and start <= key and (end is None or key < end)
        )
        remaining_keys = keys[int(token or b"0") :]
        next_token = str(len(keys) - len(remaining_keys) + size).encode() if len(remaining_keys) > size else None
        return remaining_keys[:size], next_token

    def _range(self, prefix, limit, token, revision, *other_arguments):
        keys_only, count_only, _, start, end, *_ = other_arguments
        keys, next_token = self._page_of_keys(prefix, token, limit, start or "", end)
        records = [self.records[key] for key in keys]
        if keys_only:
            records = [(record[0], None, *record[2:]) for record in records]
        return [] if count_only else records, next_token, revision or self.revision, len(keys)

    def _get_children(self, path, limit, token, revision):
        keys, next_token = self._page_of_keys(path.rstrip("/") + "/", token, limit)
        return keys, next_token, revision or self.revision

    def _get_bulk(self, prefix, limit, token, revision):
        keys, next_token = self._page_of_keys(prefix, token, limit)
        rows = [(key, self.records[key][1], self.records[key][4]) for key in keys]
        return rows, next_token, revision or self.revision

    def _status(self, _brief=False):
        return (
            {
                "node_id": NODE_ID,
                "role": "leader",
                "term": 1,
                "leader_id": NODE_ID,
                "revision": self.revision,
                **({"replaced_cluster_ids": self.replaced_cluster_ids} if self.replaced_cluster_ids else {}),
            },
        )

    def _member_report(self, node_id, report):
        return getattr(self, f"_{report}")()

    def _members(self):
        return [MEMBER], True

    def _member_history(self):
        return ([(1_700_000_000_000, "added", NODE_ID, RAFT_ADDR, "members add")],)

    def _change_members(self, action, node, learner, *other_arguments):
        progress = {"node_id": NODE_ID, "raft_addr": RAFT_ADDR, "done": not self.member_change_waits}
        if action == "add":
            progress["kind"] = "learner" if learner else "voter"
        if self.member_change_waits:
            progress |= zip(("waiting", "entries", "bytes"), self.member_change_waits.popleft(), strict=True)
        return (progress,)

    def _leadership_poll(self, connection, request_id, known_term, known_leader, wait_ms):
        if wait_ms and (known_term, known_leader) == (self.term, self.leader):
            self._polls.append((time.monotonic() + wait_ms / 1000, connection, request_id))
            return None
        return self.leader, self.term, "role"

    def _watch(self, op, connection, request_id, args):
        if op in ("watch", "watch_key"):
            self.streams[request_id] = connection
            return (wire.FRAME_PROGRESS, args[1] - 1) if self.sends_initial_progress else None
        if op == "watch_cancel":
            self.streams.pop(args[0], None)
            return ()
        if op == "watch_progress" and args[0] not in self.streams:
            return InvalidArgument("no such watch")
        return None


def put_event(key, value, revision):
    return (wire.PUT_EVENT, (key, value, revision, revision, 1, 0, 0), None)


def delete_event(key, revision):
    return (wire.DELETE_EVENT, (key, None, revision, revision, 1, 0, 0), None)
