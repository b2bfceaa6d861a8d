"""The kinds of input that the fuzzer sends to a node's client and peer ports.

    request       a valid request, with arbitrary arguments that its operation accepts
    everything    a read or watch of as much data as possible
    many          one such request, repeated as often as a body allows
    extreme       a valid request or peer message, with an arbitrary value in one field
    claimed       one field declares an impossibly large size
    nested        one field is a deeply nested array
    message       a peer message from a sender that is not a member
    posing        a peer message that impersonates a member
    damaged       a recorded frame with a few bytes changed, removed or duplicated
    noise         random bytes
    handshake     a partial ZeroMQ handshake, on a raw connection that stays open
    calls, frames, gateway    inputs for the etcd port: see etcd_inputs.py

An input depends only on the seed, its number and the cluster details fetched beforehand, so each can be regenerated
without its predecessors.
"""

import random
from functools import partial
from typing import NamedTuple

from compatibility_fixtures import CURRENT_FIXTURE, read_frames
from wire_samples import PEER

from danube_raft.errors import DanubeRaftError
from danube_raft.wire import client, codec, peer, permissions
from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.declarations import READ, WATCH, WRITE
from danube_raft.wire.limits import FRAME_BYTES, FRAME_REQUESTS
from danube_raft.wire.operations import OPERATIONS
from tests.fuzz.etcd_inputs import ETCD_KINDS, EtcdInputs
from tests.fuzz.values import Values

CLIENT_PORT, PEER_PORT, BARE, ETCD_PORT = "client port", "peer port", "bare connection", "etcd port"

KINDS = (
    "request",
    "everything",
    "many",
    "extreme",
    "claimed",
    "nested",
    "message",
    "posing",
    "damaged",
    "noise",
    "handshake",
    *ETCD_KINDS,
)

OTHERS = ("/beside/", "/calm/", "/round", "/stored/")
"""The key prefixes of the ordinary clients.

Without authentication, nothing else keeps the fuzzer from deleting their keys.
"""
HARMFUL = ("change_members", "compact", "alarm", "auth_enable")
"""Operations that disrupt other clients by design, and that any client may use without authentication."""


class Input(NamedTuple):
    """What to send, and where."""

    port: str
    kind: str
    data: bytes


class Learnt(NamedTuple):
    """What anybody can learn of a cluster through GetNodeInfo and `status`."""

    cluster_id: int = 0
    node_id: int = 0
    members: tuple[int, ...] = ()
    term: int = 0
    revision: int = 0
    index: int = 0
    boot_epoch: int = 1


class Inputs:
    """Makes inputs of the given kinds, or of all. `tame`: none that poses as a member, or harms others by right."""

    def __init__(self, seed, learnt, kinds=(), *, tame=False, large=True):
        numbers = (learnt.cluster_id, *learnt.members, learnt.term, learnt.revision, learnt.index)
        self._seed = seed
        self._learnt = learnt
        self._values = Values(numbers, large)
        self._tame = tame
        self._operations = [op for op in OPERATIONS if not (tame and op in HARMFUL)]
        self._reading = [op for op in OPERATIONS if OPERATIONS[op].kind in (READ, WATCH)]
        self._frames = list(read_frames(CURRENT_FIXTURE).items())
        table = {
            "request": (self._request,),
            "everything": (self._everything,),
            "many": (self._many,),
            "extreme": (self._extreme_request, self._extreme_message),
            "claimed": (self._claimed,),
            "nested": (self._nested,),
            "message": (self._message,),
            "posing": (self._posing,),
            "damaged": (self._damaged,),
            "noise": (self._noise,),
            "handshake": (self._handshake,),
        }
        etcd = EtcdInputs(large)
        table |= {kind: (partial(self._to_etcd, getattr(etcd, kind)),) for kind in ETCD_KINDS}
        assert tuple(table) == KINDS
        # With keys, that port would need certificates.
        chosen = set(kinds or KINDS) - ({"posing"} if tame else set(ETCD_KINDS))
        self._makers = [(kind, make) for kind, makers in table.items() if kind in chosen for make in makers]

    def make(self, number):
        rng = random.Random(self._seed << 40 | number)
        kind, make = rng.choice(self._makers)
        port, data = make(rng)
        return Input(port, kind, data)

    @staticmethod
    def _to_etcd(make, rng):
        return ETCD_PORT, make(rng)

    # ---------------------------------------------------------------- requests

    def _fields(self, rng, op, arguments):
        """A request, field by field. Half of them have a session, a deadline or a minimum revision."""
        header = [None] * (client.ARGS - client.TIMEOUT_MS)
        if rng.random() < 0.5:
            known = (self._learnt.cluster_id, rng.choice((0, self._learnt.revision)))
            session = rng.randrange(1, 1 << 53) if rng.random() < 0.5 else 1
            serial = rng.randrange(1, 1 << 12)
            levels = (None, client.SESSION, client.LINEARIZABLE, client.STALE)
            header = [rng.choice((None, 1, 1_000, 1 << 53)), rng.choice(levels), rng.choice((None, known)), session, serial,
                      rng.choice((None, 0, serial))]  # fmt: skip
        return [client.VERSION, op, rng.randrange(1, 1 << 20), *header, *arguments]

    def _spares(self, op, arguments):
        """Whether it leaves alone what others have written, also in the steps of a transaction."""
        return not any(
            need.permission == permissions.WRITE and any(has_prefix(prefix, need.key) for prefix in OTHERS)
            for need in (OPERATIONS[op].parse(arguments).required_permissions() if OPERATIONS[op].kind == WRITE else ())
        )

    def _valid(self, rng):
        while True:
            op = rng.choice(self._operations)
            fields = self._fields(rng, op, self._values.valid(OPERATIONS[op].arguments, rng))
            if not self._tame or self._is_harmless(codec.pack(fields)):
                return fields

    def _request(self, rng):
        return CLIENT_PORT, codec.pack(self._valid(rng))

    def _reads_everything(self, rng):
        op = rng.choice(self._reading)
        return self._fields(rng, op, self._values.widest(OPERATIONS[op].arguments, rng))

    def _everything(self, rng):
        return CLIENT_PORT, codec.pack(self._reads_everything(rng))

    def _many(self, rng):
        fields = (self._reads_everything if rng.random() < 0.5 else self._valid)(rng)
        room = FRAME_BYTES // (len(codec.pack(fields)) + 8)
        count = max(min(rng.choice((10, 100, 1_000, FRAME_REQUESTS)), room), 1)
        # Each has an id and a serial of its own: else they would be one watch, or one write.
        packed = []
        for number in range(1, count + 1):
            fields[client.REQUEST_ID] = number
            if fields[client.SERIAL] is not None:
                fields[client.SERIAL] = number
            packed.append(codec.pack(fields))
        return CLIENT_PORT, b"".join(packed)

    def _extreme_request(self, rng):
        while True:
            fields = self._valid(rng)
            fields[rng.randrange(len(fields))] = rng.choice(self._values.pool)
            packed = codec.pack(fields)
            if not self._tame or self._is_harmless(packed):
                return CLIENT_PORT, packed

    def _is_harmless(self, packed):
        """Whether a node refuses this request, or it leaves alone what others have written."""
        try:
            request = client.check(codec.unpack(packed))
        except (DanubeRaftError, codec.Malformed):
            return True
        return self._spares(request[client.OP], request[client.ARGS :])

    # ---------------------------------------------------------------- peer messages

    def _header(self, rng, sender):
        learnt = self._learnt
        cluster_id = rng.choice((learnt.cluster_id, learnt.cluster_id, 0, 1))
        term = rng.choice((0, learnt.term, learnt.term + 1, (1 << 53) - 1))
        return peer.Header(cluster_id, sender, learnt.node_id, term, rng.choice((0, learnt.boot_epoch, 1 << 53)))

    def _stranger(self, rng):
        return self._header(rng, rng.choice((0, rng.randrange(1, 1 << 53))))

    def _message(self, rng):
        return PEER_PORT, peer.pack(self._stranger(rng), self._values.message(rng.choice(PEER), rng))

    def _posing(self, rng):
        header = self._header(rng, rng.choice(self._learnt.members))
        return PEER_PORT, peer.pack(header, self._values.message(rng.choice(PEER), rng))

    def _extreme_message(self, rng):
        fields = list(codec.unpack(self._message(rng)[1]))
        # Not the sender: that would be posing.
        place = rng.choice([place for place in range(len(fields)) if place != 3])
        fields[place] = rng.choice(self._values.pool)
        return PEER_PORT, codec.pack(fields)

    # ---------------------------------------------------------------- bytes

    def _either(self, rng):
        """A request or a peer message, each field packed for itself."""
        port, frame = (self._request if rng.random() < 0.5 else self._message)(rng)
        return port, [codec.pack(field) for field in codec.unpack(frame)]

    def _claimed(self, rng):
        port, fields = self._either(rng)
        size = rng.choice((1 << 16, 1 << 20, 1 << 24, (1 << 32) - 1))
        header = rng.choice((b"\xdd", b"\xdf", b"\xdb", b"\xc6", b"\xc9")) + size.to_bytes(4, "big")
        # The headers of arrays in arrays: each makes the decoder reserve room.
        fields[rng.randrange(len(fields))] = header * rng.choice((1, 1, 100))
        return port, codec.array_header(len(fields)) + b"".join(fields)

    def _nested(self, rng):
        port, fields = self._either(rng)
        depth = rng.choice((10, 500, 1_015, 100_000))
        fields[rng.randrange(len(fields))] = rng.choice((b"\x91", b"\x81\x01")) * depth + b"\x01"
        return port, codec.array_header(len(fields)) + b"".join(fields)

    def _damaged(self, rng):
        (kind, _), frame = rng.choice(self._frames)
        data = bytearray(frame)
        for _ in range(rng.randrange(1, 4)):
            place = rng.randrange(len(data))
            action = rng.randrange(4)
            if action == 0:
                del data[place + 1 :]
            elif action == 1:
                data[place:place] = data[: rng.randrange(len(data)) + 1]
            else:
                data[place] = rng.randrange(256)
        if kind != "peer" and self._tame and not self._is_harmless(bytes(data)):
            return self._damaged(rng)
        return PEER_PORT if kind == "peer" else CLIENT_PORT, bytes(data)

    def _noise(self, rng):
        return rng.choice((CLIENT_PORT, PEER_PORT)), rng.randbytes(rng.choice((0, 1, 10, 100, 10_000)))

    def _handshake(self, rng):
        data = bytearray(GREETING + READY)
        if rng.random() < 0.5:
            data[rng.randrange(len(data))] = rng.randrange(256)
        return BARE, bytes(data[: rng.randrange(len(data) + 1)])


GREETING = b"\xff" + bytes(7) + b"\x01\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
_METADATA = b"\x05READY\x0bSocket-Type\x00\x00\x00\x06DEALER\x08Identity\x00\x00\x00\x00"
READY = bytes((4, len(_METADATA))) + _METADATA
"""What a client of ZeroMQ sends first (ZMTP 3.0)."""
