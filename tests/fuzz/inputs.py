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

from danube_raft.errors import DanubeRaftError
from danube_raft.wire import client, codec, peer, permissions
from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.declarations import READ, WATCH, WRITE
from danube_raft.wire.limits import GUARANTEED_FRAME_BYTES, GUARANTEED_REQUESTS_PER_FRAME
from danube_raft.wire.operations import OPERATIONS
from tests.fuzz.etcd_inputs import ETCD_KINDS, EtcdInputs
from tests.fuzz.values import ValueGenerator
from tests.support.compatibility.compatibility_fixtures import CURRENT_FIXTURE, read_frames
from tests.support.compatibility.wire_samples import PEER

CLIENT_PORT, PEER_PORT, RAW_SOCKET, ETCD_PORT = "client port", "peer port", "bare connection", "etcd port"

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

PROTECTED_PREFIXES = ("/beside/", "/calm/", "/round", "/stored/")
"""The key prefixes of the ordinary clients.

Without authentication, nothing else keeps the fuzzer from deleting their keys.
"""
DISRUPTIVE_OPERATIONS = ("change_members", "change_etcd_members", "compact", "alarm", "quota_set", "auth_enable")
"""Operations that disrupt other clients by design, and that any client may use without authentication."""


class Input(NamedTuple):
    """The bytes of one input, its kind, and the port that it is sent to."""

    port: str
    kind: str
    data: bytes


class ClusterInfo(NamedTuple):
    """What any client can discover about a cluster through GetNodeInfo and `status`."""

    cluster_id: int = 0
    node_id: int = 0
    members: tuple[int, ...] = ()
    term: int = 0
    revision: int = 0
    index: int = 0
    boot_epoch: int = 1


class InputGenerator:
    """Generates inputs of the given kinds, or of all kinds.

    With `is_nondisruptive`, it omits inputs that impersonate a member or legitimately disrupt other clients.
    """

    def __init__(self, seed, cluster_info, kinds=(), *, is_nondisruptive=False, allow_large=True):
        numbers = (
            cluster_info.cluster_id,
            *cluster_info.members,
            cluster_info.term,
            cluster_info.revision,
            cluster_info.index,
        )
        self._seed = seed
        self._cluster_info = cluster_info
        self._values = ValueGenerator(numbers, allow_large)
        self._is_nondisruptive = is_nondisruptive
        self._operations = [op for op in OPERATIONS if not (is_nondisruptive and op in DISRUPTIVE_OPERATIONS)]
        self._read_operations = [op for op in OPERATIONS if OPERATIONS[op].kind in (READ, WATCH)]
        self._recorded_frames = list(read_frames(CURRENT_FIXTURE).items())
        generators_by_kind = {
            "request": (self._request,),
            "everything": (self._widest_read,),
            "many": (self._repeated_requests,),
            "extreme": (self._extreme_request, self._extreme_message),
            "claimed": (self._oversized_length,),
            "nested": (self._deeply_nested,),
            "message": (self._peer_message,),
            "posing": (self._impersonation,),
            "damaged": (self._corrupted_frame,),
            "noise": (self._random_bytes,),
            "handshake": (self._partial_handshake,),
        }
        etcd = EtcdInputs(allow_large)
        generators_by_kind |= {kind: (partial(self._etcd_input, getattr(etcd, kind)),) for kind in ETCD_KINDS}
        assert tuple(generators_by_kind) == KINDS
        # With authentication enabled, the etcd port would need certificates.
        enabled_kinds = set(kinds or KINDS) - ({"posing"} if is_nondisruptive else set(ETCD_KINDS))
        self._generators = [
            (kind, generator)
            for kind, generators in generators_by_kind.items()
            if kind in enabled_kinds
            for generator in generators
        ]

    @property
    def kinds(self):
        return {kind for kind, _ in self._generators}

    def generate(self, number):
        rng = random.Random(self._seed << 40 | number)
        kind, generator = rng.choice(self._generators)
        port, data = generator(rng)
        return Input(port, kind, data)

    @staticmethod
    def _etcd_input(generator, rng):
        return ETCD_PORT, generator(rng)

    # ---------------------------------------------------------------- requests

    def _request_fields(self, rng, op, arguments):
        """Return the fields of a request. Half of the requests have a session, a deadline or a minimum revision."""
        header = [None] * (client.ARGS - client.TIMEOUT_MS)
        if rng.random() < 0.5:
            session_token = (self._cluster_info.cluster_id, rng.choice((0, self._cluster_info.revision)))
            session = rng.randrange(1, 1 << 53) if rng.random() < 0.5 else 1
            serial = rng.randrange(1, 1 << 12)
            levels = (None, client.SESSION, client.LINEARIZABLE, client.STALE)
            header = [
                rng.choice((None, 1, 1_000, 1 << 53)),
                rng.choice(levels),
                rng.choice((None, session_token)),
                session,
                serial,
                rng.choice((None, 0, serial)),
            ]
        return [client.VERSION, op, rng.randrange(1, 1 << 20), *header, *arguments]

    def _avoids_protected_keys(self, op, arguments):
        """Whether the request, including any transaction steps, writes no key of an ordinary client."""
        return not any(
            requirement.permission == permissions.WRITE
            and any(has_prefix(prefix, requirement.key) for prefix in PROTECTED_PREFIXES)
            for requirement in (
                OPERATIONS[op].parse(arguments).required_permissions() if OPERATIONS[op].kind == WRITE else ()
            )
        )

    def _valid_request_fields(self, rng):
        while True:
            op = rng.choice(self._operations)
            fields = self._request_fields(rng, op, self._values.valid_arguments(OPERATIONS[op].arguments, rng))
            if not self._is_nondisruptive or self._is_harmless(codec.pack(fields)):
                return fields

    def _request(self, rng):
        return CLIENT_PORT, codec.pack(self._valid_request_fields(rng))

    def _widest_read_fields(self, rng):
        op = rng.choice(self._read_operations)
        return self._request_fields(rng, op, self._values.widest_arguments(OPERATIONS[op].arguments, rng))

    def _widest_read(self, rng):
        return CLIENT_PORT, codec.pack(self._widest_read_fields(rng))

    def _repeated_requests(self, rng):
        fields = (self._widest_read_fields if rng.random() < 0.5 else self._valid_request_fields)(rng)
        max_count = GUARANTEED_FRAME_BYTES // (len(codec.pack(fields)) + 8)
        count = max(min(rng.choice((10, 100, 1_000, GUARANTEED_REQUESTS_PER_FRAME)), max_count), 1)
        # Give each request its own ID and serial, or the node would treat them as one watch or one write.
        packed = []
        for number in range(1, count + 1):
            fields[client.REQUEST_ID] = number
            if fields[client.SERIAL] is not None:
                fields[client.SERIAL] = number
            packed.append(codec.pack(fields))
        return CLIENT_PORT, b"".join(packed)

    def _extreme_request(self, rng):
        while True:
            fields = self._valid_request_fields(rng)
            fields[rng.randrange(len(fields))] = rng.choice(self._values.pool)
            packed = codec.pack(fields)
            if not self._is_nondisruptive or self._is_harmless(packed):
                return CLIENT_PORT, packed

    def _is_harmless(self, packed):
        """Whether a node rejects this request, or the request writes no key of an ordinary client."""
        try:
            request = client.check(codec.unpack(packed))
        except (DanubeRaftError, codec.Malformed):
            return True
        return self._avoids_protected_keys(request[client.OP], request[client.ARGS :])

    # ---------------------------------------------------------------- peer messages

    def _header(self, rng, sender):
        cluster_info = self._cluster_info
        cluster_id = rng.choice((cluster_info.cluster_id, cluster_info.cluster_id, 0, 1))
        term = rng.choice((0, cluster_info.term, cluster_info.term + 1, (1 << 53) - 1))
        return peer.Header(
            cluster_id, sender, cluster_info.node_id, term, rng.choice((0, cluster_info.boot_epoch, 1 << 53))
        )

    def _non_member_header(self, rng):
        return self._header(rng, rng.choice((0, rng.randrange(1, 1 << 53))))

    def _peer_message(self, rng):
        return PEER_PORT, peer.pack(self._non_member_header(rng), self._values.mutate_message(rng.choice(PEER), rng))

    def _impersonation(self, rng):
        header = self._header(rng, rng.choice(self._cluster_info.members))
        return PEER_PORT, peer.pack(header, self._values.mutate_message(rng.choice(PEER), rng))

    def _extreme_message(self, rng):
        fields = list(codec.unpack(self._peer_message(rng)[1]))
        # Leave the sender unchanged, because changing it could impersonate a member.
        position = rng.choice([position for position in range(len(fields)) if position != 3])
        fields[position] = rng.choice(self._values.pool)
        return PEER_PORT, codec.pack(fields)

    # ---------------------------------------------------------------- bytes

    def _packed_fields(self, rng):
        """Return a port, and the separately packed fields of a request or peer message for it."""
        port, frame = (self._request if rng.random() < 0.5 else self._peer_message)(rng)
        return port, [codec.pack(field) for field in codec.unpack(frame)]

    def _oversized_length(self, rng):
        port, fields = self._packed_fields(rng)
        size = rng.choice((1 << 16, 1 << 20, 1 << 24, (1 << 32) - 1))
        header = rng.choice((b"\xdd", b"\xdf", b"\xdb", b"\xc6", b"\xc9")) + size.to_bytes(4, "big")
        # Repeated headers declare nested containers, and the decoder may allocate memory for each.
        fields[rng.randrange(len(fields))] = header * rng.choice((1, 1, 100))
        return port, codec.array_header(len(fields)) + b"".join(fields)

    def _deeply_nested(self, rng):
        port, fields = self._packed_fields(rng)
        depth = rng.choice((10, 500, 1_015, 100_000))
        fields[rng.randrange(len(fields))] = rng.choice((b"\x91", b"\x81\x01")) * depth + b"\x01"
        return port, codec.array_header(len(fields)) + b"".join(fields)

    def _corrupted_frame(self, rng):
        (kind, _), frame = rng.choice(self._recorded_frames)
        data = bytearray(frame)
        for _ in range(rng.randrange(1, 4)):
            position = rng.randrange(len(data))
            action = rng.randrange(4)
            if action == 0:
                del data[position + 1 :]
            elif action == 1:
                data[position:position] = data[: rng.randrange(len(data)) + 1]
            else:
                data[position] = rng.randrange(256)
        if kind != "peer" and self._is_nondisruptive and not self._is_harmless(bytes(data)):
            return self._corrupted_frame(rng)
        return PEER_PORT if kind == "peer" else CLIENT_PORT, bytes(data)

    def _random_bytes(self, rng):
        return rng.choice((CLIENT_PORT, PEER_PORT)), rng.randbytes(rng.choice((0, 1, 10, 100, 10_000)))

    def _partial_handshake(self, rng):
        data = bytearray(GREETING + READY)
        if rng.random() < 0.5:
            data[rng.randrange(len(data))] = rng.randrange(256)
        return RAW_SOCKET, bytes(data[: rng.randrange(len(data) + 1)])


GREETING = b"\xff" + bytes(7) + b"\x01\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
_METADATA = b"\x05READY\x0bSocket-Type\x00\x00\x00\x06DEALER\x08Identity\x00\x00\x00\x00"
READY = bytes((4, len(_METADATA))) + _METADATA
"""The greeting and the READY command are the first bytes that a ZeroMQ client sends (ZMTP 3.0)."""
