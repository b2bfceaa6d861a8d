"""A node of pretence: a thread with a ROUTER and a dict, which answers by the book unless a script says otherwise.

`script` holds what to do with the next requests, one step each: `LOST` (no answer), `refuse(error)`, `HOLD` (the
answer waits for `release`), `CUT` (no answer; the port is closed and opened again), `OK`. Every request is checked
like a node does and kept in `requests`. Other threads reach in through `do`, which runs a function on the thread.

With secrets of a cluster it speaks with keys, and lets in those whose public key is in `known`.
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

LIMIT_S = 10.0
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
LOST = "lost"
HOLD = "hold"
CUT = "cut"
HANDSHAKE_MS = 100
"""How long a full port waits before it closes a connection that it does not accept."""


def refuse(error):
    """Step: answer with this error."""
    return error


class FakeNode:
    """Serves on a loopback port while it is a context."""

    def __init__(self, page=3, secrets=(), known=(), full=False):
        self.secrets = secrets
        """The cluster's; the port proves the first. A change counts from the next `up` on."""
        self.known = set(known)
        self.strangers = 0
        """Connections that were refused."""
        self.cluster_id = CLUSTER_ID
        self.revision = 1
        self.records = {}
        self.full = full
        """Whether the port has as many connections as it may have. It closes them after `HANDSHAKE_MS`."""
        self.counters = {}
        self.applied = {}
        self.requests = []
        self.script = deque()
        self.streams = {}  # request id of each watch -> its connection
        self.bodies = []  # bytes of each message
        self.connections = set()
        self.leader = NODE_ID
        self.term = 1
        self.waits = deque()
        """What changes of the members wait for, one answer each: reason, entries and bytes to go.

        Then they are done.
        """
        self._polls = []  # until when, who asks, under which request id
        self.page = page
        self.speak_first = True  # a watch begins with a progress frame
        self._held = []
        self._jobs = queue.SimpleQueue()
        self._wake_read, self._wake_write = os.pipe()
        self._context = zmq.Context()
        self._door = self._context.socket(zmq.ROUTER)
        self._door.linger = 0
        self._door.bind("inproc://zeromq.zap.01")
        self._socket = self._new_socket()
        self._port = self._socket.bind_to_random_port("tcp://127.0.0.1")
        self.endpoint = f"127.0.0.1:{self._port}"
        self._news = threading.Condition()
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

    # ---------------------------------------------------------------- for the test

    def do(self, job):
        answer = queue.SimpleQueue()
        self._jobs.put((job, answer))
        os.write(self._wake_write, b"x")
        return answer.get(timeout=LIMIT_S)

    def until(self, condition, what="a condition"):
        """Wait for something that requests bring about."""
        deadline = time.monotonic() + LIMIT_S
        with self._news:
            while not (value := condition()):
                left = deadline - time.monotonic()
                assert left > 0, f"waited {LIMIT_S} s for {what}; requests: {self.requests}"
                self._news.wait(left)
            return value

    def of(self, op):
        return [request for request in list(self.requests) if request[wire.OP] == op]

    def release(self):
        self.do(self._release)

    def _release(self):
        for connection, body in self._held:
            self._socket.send_multipart([*connection, body])
        self._held.clear()

    def frame(self, *result, watch=None, times=1):
        """Send a stream reply to one watch, by default the newest."""
        self.do(lambda: self._stream(watch, [self._reply(0, 0, *result)[2:]] * times))

    def _stream(self, watch, tails):
        request_id = watch or max(self.streams)
        for tail in tails:
            body = codec.pack((wire.VERSION, request_id, *tail))
            self._socket.send_multipart([*self.streams[request_id], body])

    def fail_stream(self, error):
        """End the newest watch with an error."""
        self.do(lambda: self._stream(None, [self._reply(0, error.code, error.message, error.details)[2:]]))

    def leads(self, leader, term):
        """From now on; those who poll for it are told."""
        self.do(lambda: self._leads(leader, term))

    def _leads(self, leader, term):
        self.leader, self.term = leader, term
        self._answer_polls(math.inf)

    def _answer_polls(self, now):
        for until, connection, request_id in list(self._polls):
            if until <= now:
                self._polls.remove((until, connection, request_id))
                body = codec.pack(self._reply(request_id, 0, self.leader, self.term, "role"))
                self._socket.send_multipart([*connection, body])

    def down(self):
        """Close the port; every connection is lost and every watch forgotten."""
        self.do(self._down)

    def _down(self):
        self._poller.unregister(self._socket)
        self._socket.close()
        self.streams.clear()
        self._held.clear()
        self._polls.clear()

    def up(self):
        self.do(self._up)

    def _up(self):
        self._socket = self._new_socket()
        deadline = time.monotonic() + LIMIT_S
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
        self._thread.join(LIMIT_S)
        assert not self._thread.is_alive()
        self._socket.close()
        self._door.close()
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
        self._poller.register(self._door, zmq.POLLIN)
        try:
            while True:
                first = min((until for until, *_ in self._polls), default=None)
                left = None if first is None else max(0, math.ceil((first - time.monotonic()) * 1000))
                happened = self._poller.poll(left)
                self._answer_polls(time.monotonic())
                for source, _ in happened:
                    if source == self._wake_read:
                        os.read(self._wake_read, 1)
                        if (job := self._jobs.get()) is None:
                            return
                        job[1].put(job[0]())
                    elif source is self._door:
                        self._welcome(*self._door.recv_multipart())
                    elif source is self._socket and not source.closed:  # a job may just have closed it
                        *envelope, body = self._socket.recv_multipart()
                        self._body(tuple(envelope), body)
        except BaseException as failure:  # noqa: BLE001 -- raised at the end of the test
            self._failure = failure

    def _welcome(self, asks, _, version, number, *about):
        known = z85.encode(about[-1]).decode() in self.known
        self.strangers += not known
        status = (b"300" if self.full else b"200") if known else b"400"
        answer = (version, number, status, b"", b"", b"")
        self._door.send_multipart([asks, b"", *answer])

    def _body(self, connection, body):
        answers = []
        self.bodies.append(len(body))
        self.connections.add(connection)
        for raw in codec.unpack_stream(body):
            request = wire.check(raw)
            # A store with several endpoints asks which clusters they belong to. That is no step of a script.
            asks = (request[wire.OP], request[wire.ARGS :]) == ("leadership_poll", (0, 0, 0))
            asks = asks and request[wire.TIMEOUT_MS] <= cluster.POLL_TIMEOUT_MS
            step = self.script.popleft() if self.script and not asks else OK
            answer = self._step(step, connection, request)
            if answer is not None:
                answers.append(answer)
            with self._news:
                self.requests.append(request)
                self._news.notify_all()
        if answers:
            self._socket.send_multipart([*connection, b"".join(answers)])

    def _step(self, step, connection, request):
        request_id = request[wire.REQUEST_ID]
        if isinstance(step, DanubeRaftError):
            return codec.pack(self._reply(request_id, step.code, step.message, step.details))
        if step == LOST:
            return None
        if step == CUT:
            self._down()
            self._up()
            return None
        if callable(step):
            return step(request)
        result = self._answer(connection, request)
        if result is None:
            return None
        if isinstance(result, DanubeRaftError):
            return codec.pack(self._reply(request_id, result.code, result.message, result.details))
        body = codec.pack(self._reply(request_id, 0, *result))
        if step == HOLD:
            self._held.append((connection, body))
            return None
        return body

    def _reply(self, request_id, status, *result):
        return (wire.VERSION, request_id, status, self.cluster_id, NODE_ID, 1, self.revision, *result)

    # ---------------------------------------------------------------- the dict

    def _answer(self, connection, request):
        op, args, seen = request[wire.OP], request[wire.ARGS :], request[wire.MIN_REVISION]
        if seen is not None and seen[0] != self.cluster_id:
            return ClusterIdMismatch(f"this is cluster {self.cluster_id}, not {seen[0]}")
        if op.startswith("watch"):
            watched: tuple[Any, ...] | DanubeRaftError | None
            watched = self._watch(op, connection, request[wire.REQUEST_ID], args)
            return watched
        answer: tuple[Any, ...]
        if op == "leadership_poll":
            return self._leadership_poll(connection, request[wire.REQUEST_ID], *args)
        if wire.operation_kind(op) != WRITE:
            answer = getattr(self, f"_{op}")(*args)
            return answer
        once = (request[wire.CLIENT_ID], request[wire.SERIAL])
        if once not in self.applied:
            self.applied[once] = getattr(self, f"_{op}")(*args)
        return self.applied[once]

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

    def _delete_prefix(self, prefix):
        doomed = [key for key in self.records if key.startswith(prefix)]
        for key in doomed:
            del self.records[key]
        self.revision += bool(doomed)
        return (len(doomed),)

    def _compare_and_swap(self, key, expected, new, ttl_ms):
        old = self.records.get(key)
        fits = old is None if expected is None else old is not None and expected in (old[1], old[3])
        if not fits:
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

    def _get(self, key, revision, watchable):
        return (self.records.get(key),)

    def _matches(self, prefix, token, limit, start="", end=None):
        size = min(limit or self.page, self.page)
        keys = sorted(
            key for key in self.records if key.startswith(prefix) and start <= key and (end is None or key < end)
        )
        rest = keys[int(token or b"0") :]
        following = str(len(keys) - len(rest) + size).encode() if len(rest) > size else None
        return rest[:size], following

    def _range(self, prefix, limit, token, revision, *more):
        keys_only, count_only, _, start, end, *_ = more
        found, following = self._matches(prefix, token, limit, start or "", end)
        records = [self.records[key] for key in found]
        if keys_only:
            records = [(record[0], None, *record[2:]) for record in records]
        return [] if count_only else records, following, revision or self.revision, len(found)

    def _get_children(self, path, limit, token, revision):
        found, following = self._matches(path.rstrip("/") + "/", token, limit)
        return found, following, revision or self.revision

    def _get_bulk(self, prefix, limit, token, revision):
        found, following = self._matches(prefix, token, limit)
        rows = [(key, self.records[key][1], self.records[key][4]) for key in found]
        return rows, following, revision or self.revision

    def _status(self):
        return (
            {
                "node_id": NODE_ID,
                "role": "leader",
                "term": 1,
                "leader_id": NODE_ID,
                "revision": self.revision,
            },
        )

    def _members(self):
        return [MEMBER], True

    def _member_history(self):
        return ([(1_700_000_000_000, "added", NODE_ID, RAFT_ADDR, "members add")],)

    def _change_members(self, action, node, learner, *more):
        answer = {"node_id": NODE_ID, "raft_addr": RAFT_ADDR, "done": not self.waits}
        if action == "add":
            answer["kind"] = "learner" if learner else "voter"
        if self.waits:
            answer |= zip(("waiting", "entries", "bytes"), self.waits.popleft(), strict=True)
        return (answer,)

    def _leadership_poll(self, connection, request_id, known_term, known_leader, wait_ms):
        if wait_ms and (known_term, known_leader) == (self.term, self.leader):
            self._polls.append((time.monotonic() + wait_ms / 1000, connection, request_id))
            return None
        return self.leader, self.term, "role"

    def _watch(self, op, connection, request_id, args):
        if op == "watch":
            self.streams[request_id] = connection
            return (wire.FRAME_PROGRESS, args[1] - 1) if self.speak_first else None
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
