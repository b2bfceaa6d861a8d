"""Client requests and replies: field positions, and the validation of invalid input.

Validation runs on every replica during apply, so any input must deterministically yield a result or one of four errors.
The exact bytes are in `tests/data/` (see `test_recordings.py`).
"""

import random

import pytest
from wire_samples import REQUESTS

from danube_raft.errors import InvalidArgument, KeyEmpty, ProtocolVersion, RequestTooLarge
from danube_raft.wire import client, codec
from danube_raft.wire.declarations import ADMIN, INTERNAL, READ, WATCH, WRITE
from danube_raft.wire.operations import OPERATIONS


@pytest.mark.parametrize("op", REQUESTS)
def test_arguments_that_are_left_out_get_their_defaults(op):
    arguments, checked = REQUESTS[op]
    request = client.check(codec.unpack(client.pack_request(op, 5, *arguments)))
    assert request == (1, op, 5, None, None, None, None, None, None, *checked)
    assert client.check(request) == request


def test_all_header_fields_have_their_place():
    packed = client.pack_request(
        "get", 2**53, "/a", timeout_ms=5, consistency="stale", min_revision=(9, 8), client_id=7, serial=6, low_water=4
    )  # fmt: skip
    assert packed.hex() == "9a01a3676574cf002000000000000005a57374616c6592090807" + "0604a22f61"
    request = client.check(codec.unpack(packed))
    assert request[client.TIMEOUT_MS : client.ARGS] == (5, "stale", (9, 8), 7, 6, 4)


def test_a_bare_request_may_leave_out_all_but_version_op_and_id():
    assert client.check((1, "status", 3)) == (1, "status", 3, None, None, None, None, None, None)
    with pytest.raises(InvalidArgument):
        client.check((1, "get", 3))


def test_the_fields_of_a_reply_keep_their_places():
    reply = (1, 5, 0, 11, 12, 13, 14, "result")
    assert list(client.unpack_replies(codec.pack(reply) * 2)) == [reply, reply]
    assert [
        client.R_REQUEST_ID, client.R_STATUS, client.R_CLUSTER_ID, client.R_NODE_ID, client.R_TERM,
        client.R_REVISION, client.R_RESULT,
    ] == [1, 2, 3, 4, 5, 6, 7]  # fmt: skip


@pytest.mark.parametrize(
    "body",
    [b"\xc1", codec.pack(5), codec.pack((1, 2, 3)), codec.pack((2, 1, 1, 1, 1, 1, 1)),
     codec.pack((1, "1", 1, 1, 1, 1, 1)), codec.pack((1, True, 1, 1, 1, 1, 1)), codec.pack((1,) * 7)[:-1]],
)  # fmt: skip
def test_a_reply_of_another_shape_is_malformed(body):
    with pytest.raises(codec.Malformed):
        list(client.unpack_replies(body))


def _request(op, *arguments):
    return (1, op, 1, None, None, None, None, None, None, *arguments)


@pytest.mark.parametrize(
    ("op", "arguments", "error"),
    [
        ("put", ("", b""), KeyEmpty), ("put", ("/a", "v"), InvalidArgument),
        ("put", ("/a", b"", 1), InvalidArgument), ("put", ("/a",), InvalidArgument),
        ("put", ("/a", b"", True, -1), InvalidArgument), ("put", ("k" * 4097, b""), RequestTooLarge),
        ("put", ("é" * 2049, b""), RequestTooLarge), ("put", (b"\xff" * 4097, b""), RequestTooLarge), ("put", (b"", b""), KeyEmpty),
        ("put_with_ttl", ("/a", b"", 0), InvalidArgument), ("put_with_ttl", ("/a", b"", -5), InvalidArgument),
        ("put_with_ttl", ("/a", b"", 1.5), InvalidArgument), ("put_with_ttl", ("/a", b"", True), InvalidArgument),
        ("put_with_ttl", ("/a", b"", 2**53 + 1), InvalidArgument), ("delete_prefix", ("",), KeyEmpty),
        ("lock", (b"\xff", 1), InvalidArgument), ("allocate_id", (b"\xff",), InvalidArgument), ("put", (7, b""), InvalidArgument),
        ("lease_grant", (5, -1), InvalidArgument), ("lease_revoke", (0,), InvalidArgument),
        ("user_set", ("", (), ()), InvalidArgument), ("user_set", ("a/b", (), ()), InvalidArgument),
        ("user_set", ("a\n", (), ()), InvalidArgument), ("user_set", (".a", (), ()), InvalidArgument),
        ("user_set", ("u", ("/a",) * 65, ()), InvalidArgument), ("user_set", ("u", "/a", ()), InvalidArgument),
        ("user_set", ("u", ("",), ()), KeyEmpty), ("user_key_add", ("u", "h", "k" * 39), InvalidArgument),
        ("user_key_add", ("u", "h", "é" * 40), InvalidArgument),
        ("compare_and_swap", ("/a", "v", b""), InvalidArgument),
        ("compare_and_swap", ("/a", 0, b""), InvalidArgument),
        ("compare_and_swap", ("/a", True, b""), InvalidArgument),
        ("allocate_id", ("c", 0), InvalidArgument), ("allocate_id", ("c", 1_000_001), InvalidArgument),
        ("allocate_id", ("",), KeyEmpty), ("compact", (0,), InvalidArgument),
        ("expire", ([],), InvalidArgument), ("expire", (((1,),),), InvalidArgument),
        ("expire", (((0, 1),),), InvalidArgument), ("expire", (((1, 0),) * 1001,), InvalidArgument),
        ("digest_report", (0, 1, bytes(32), 1), InvalidArgument), ("digest_report", (7, -1, bytes(32), 1), InvalidArgument),
        ("digest_report", (7, 1, bytes(31), 1), InvalidArgument), ("digest_report", (7, 1, "s" * 32, 1), InvalidArgument),
        ("get", ("/a", 0), InvalidArgument), ("range", ("/", 0), InvalidArgument),
        ("range", ("p" * 4097,), RequestTooLarge), ("range", ("/", None, "token"), InvalidArgument),
        ("watch", (("/",) * 65,), InvalidArgument),
        ("watch", ((5,),), InvalidArgument), ("watch", (None,), InvalidArgument),
        ("nonsense", (), ProtocolVersion), (7, (), ProtocolVersion), (("put",), (), ProtocolVersion),
        (None, (), ProtocolVersion), ("x" * 10_000, (), ProtocolVersion),
    ],
)  # fmt: skip
def test_bad_arguments_are_refused_by_kind(op, arguments, error):
    with pytest.raises(error) as caught:
        client.check(_request(op, *arguments))
    assert type(caught.value) is error
    assert len(str(caught.value)) < 200


@pytest.mark.parametrize(
    ("place", "value"),
    [
        (2, None), (2, -1), (2, True), (2, 2**53 + 1), (3, 0), (3, "5"), (4, "fresh"), (4, -1), (4, b"session"),
        (5, 7), (5, (1,)), (5, (1, -1)), (5, [1, 1]), (6, 5), (7, 5), (8, 5),
    ],
)  # fmt: skip
def test_bad_header_fields_are_refused(place, value):
    fields = list(_request("get", "/a"))
    fields[place] = value
    with pytest.raises(InvalidArgument):
        client.check(tuple(fields))


@pytest.mark.parametrize("version", [0, 2, None, "1", 1.0, True, (1,)])
def test_another_version_is_refused(version):
    with pytest.raises(ProtocolVersion):
        client.check((version, "get", 1))


@pytest.mark.parametrize("place", range(11))
def test_deep_nesting_is_refused_like_any_other_wrong_type(place):
    """A repr in the error message would raise RecursionError, which a client must not be able to cause."""
    fields = [codec.pack(field) for field in _request("put", "/a", b"v")]
    fields[place] = b"\x91" * 1_015 + b"\x01"
    with pytest.raises((InvalidArgument, ProtocolVersion)):
        client.check(codec.unpack(bytes([0x90 + len(fields)]) + b"".join(fields)))


@pytest.mark.parametrize("raw", [None, 5, "x", b"x", (), (1,), (1, "get"), [1, "get", 1], {1: 2}])
def test_what_is_no_request_at_all_is_refused(raw):
    with pytest.raises(InvalidArgument):
        client.check(raw)
    assert not client.is_request(raw)


def test_an_answer_to_a_broken_request_still_finds_its_id():
    assert client.is_request((9, None, 77))
    assert not client.is_request((9, None, True))
    assert not client.is_request((9, None, -1))


def test_kinds_say_which_way_a_request_goes():
    kinds = {op: client.operation_kind(op) for op in OPERATIONS}
    assert [op for op, kind in kinds.items() if kind == INTERNAL] == [
        "expire", "digest_report", "announce", "raise_feature_level", "confirm_feature_level",
    ]  # fmt: skip
    assert {op for op, kind in kinds.items() if kind == READ} == {
        "get",
        "read_txn",
        "range",
        "get_children",
        "get_bulk",
        "user_list",
        "role_list",
        "user_login",
    }
    assert set(kinds.values()) == {WRITE, INTERNAL, READ, WATCH, ADMIN}
    assert client.operation_kind("nonsense") is client.operation_kind(5) is client.operation_kind(("put",)) is None


def _value(rng, depth):
    pick = rng.randrange(11 if depth else 9)
    if pick < 9:
        return (
            None, True, rng.randrange(-3, 3), rng.randrange(2**60), 0.5, "/a", b"v", "", rng.choice(list(OPERATIONS)),
        )[pick]  # fmt: skip
    return tuple(_value(rng, depth - 1) for _ in range(rng.randrange(4)))


def test_checks_answer_anything_with_a_request_or_one_of_four_errors():
    rng = random.Random(7)
    good = 0
    for _ in range(20_000):
        op = rng.choice(list(OPERATIONS))
        arguments = list(REQUESTS[op][1])
        fields = list(_request(op, *arguments))
        for _ in range(rng.randrange(3)):
            fields[rng.randrange(len(fields))] = _value(rng, 2)
        raw = tuple(fields[: rng.randrange(len(fields) + 1)] if rng.random() < 0.3 else fields)
        try:
            request = client.check(raw)
        except (InvalidArgument, ProtocolVersion, KeyEmpty, RequestTooLarge):
            continue
        good += 1
        assert len(request) == client.ARGS + len(OPERATIONS[request[1]].arguments)
        assert client.check(request) == request
    assert 4_000 < good < 18_000


def test_broken_bytes_are_malformed_and_nothing_else():
    rng = random.Random(8)
    whole = b"".join(client.pack_request(op, 5, *arguments) for op, (arguments, _) in REQUESTS.items())
    for _ in range(5_000):
        broken = bytearray(whole[: rng.randrange(1, len(whole))])
        for _ in range(rng.randrange(3)):
            broken[rng.randrange(len(broken))] = rng.randrange(256)
        try:
            for raw in codec.unpack_stream(bytes(broken)):
                client.check(raw)
        except (codec.Malformed, InvalidArgument, ProtocolVersion, KeyEmpty, RequestTooLarge):
            continue
