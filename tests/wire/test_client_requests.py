"""Client requests and replies: field positions, and the validation of invalid input.

Validation runs on every replica during apply, so any input must deterministically yield a result or one of four errors.
The exact bytes are in `tests/data/` (see `test_compatibility_fixtures.py`).
"""

import random

import pytest

from danube_raft.errors import InvalidArgument, KeyEmpty, ProtocolVersion, RequestTooLarge
from danube_raft.wire import client, codec
from danube_raft.wire.declarations import ADMIN, INTERNAL, READ, WATCH, WRITE
from danube_raft.wire.operations import OPERATIONS
from tests.support.compatibility.wire_samples import REQUESTS


@pytest.mark.parametrize("op", REQUESTS)
def test_omitted_arguments_get_defaults(op):
    arguments, validated_arguments = REQUESTS[op]
    request = client.check(codec.unpack(client.pack_request(op, 5, *arguments)))
    assert request == (1, op, 5, None, None, None, None, None, None, *validated_arguments)
    assert client.check(request) == request


def test_request_header_layout_is_stable():
    packed = client.pack_request(
        "get", 2**53, "/a", timeout_ms=5, consistency="stale", min_revision=(9, 8), client_id=7, serial=6, low_water=4
    )  # fmt: skip
    assert packed.hex() == "9a01a3676574cf002000000000000005a57374616c6592090807" + "0604a22f61"
    request = client.check(codec.unpack(packed))
    assert request[client.TIMEOUT_MS : client.ARGS] == (5, "stale", (9, 8), 7, 6, 4)


def test_request_header_fields_after_request_id_are_optional():
    assert client.check((1, "whoami", 3)) == (1, "whoami", 3, None, None, None, None, None, None)
    with pytest.raises(InvalidArgument):
        client.check((1, "get", 3))


def test_reply_header_layout_is_stable():
    reply = (1, 5, 0, 11, 12, 13, 14, "result")
    assert list(client.unpack_replies(codec.pack(reply) * 2)) == [reply, reply]
    assert [
        client.REPLY_REQUEST_ID, client.REPLY_STATUS, client.REPLY_CLUSTER_ID, client.REPLY_NODE_ID, client.REPLY_TERM,
        client.REPLY_REVISION, client.REPLY_RESULT,
    ] == [1, 2, 3, 4, 5, 6, 7]  # fmt: skip


@pytest.mark.parametrize(
    "body",
    [b"\xc1", codec.pack(5), codec.pack((1, 2, 3)), codec.pack((2, 1, 1, 1, 1, 1, 1)),
     codec.pack((1, "1", 1, 1, 1, 1, 1)), codec.pack((1, True, 1, 1, 1, 1, 1)), codec.pack((1,) * 7)[:-1]],
)  # fmt: skip
def test_reply_with_invalid_header_is_malformed(body):
    with pytest.raises(codec.Malformed):
        list(client.unpack_replies(body))


def _build_request(op, *arguments):
    return (1, op, 1, None, None, None, None, None, None, *arguments)


@pytest.mark.parametrize(
    ("op", "arguments", "error"),
    [
        ("put", ("", b""), KeyEmpty), ("put", ("/a", "v"), InvalidArgument),
        ("put", ("/a", b"", 1), InvalidArgument), ("put", ("/a",), InvalidArgument),
        ("put", ("/a", b"", True, -1), InvalidArgument), ("put", ("k" * 4097, b""), RequestTooLarge),
        ("put", ("é" * 2049, b""), RequestTooLarge), ("put", (b"\xff" * 4097, b""), RequestTooLarge),
        ("put", (b"", b""), KeyEmpty),
        ("put_with_ttl", ("/a", b"", 0), InvalidArgument), ("put_with_ttl", ("/a", b"", -5), InvalidArgument),
        ("put_with_ttl", ("/a", b"", 1.5), InvalidArgument), ("put_with_ttl", ("/a", b"", True), InvalidArgument),
        ("put_with_ttl", ("/a", b"", 2**53 + 1), InvalidArgument), ("delete_prefix", ("",), KeyEmpty),
        ("lock", (b"\xff", 1), InvalidArgument), ("allocate_id", (b"\xff",), InvalidArgument),
        ("put", (7, b""), InvalidArgument),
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
        ("digest_report", (0, 1, bytes(32), 1), InvalidArgument),
        ("digest_report", (7, -1, bytes(32), 1), InvalidArgument),
        ("digest_report", (7, 1, bytes(31), 1), InvalidArgument),
        ("digest_report", (7, 1, "s" * 32, 1), InvalidArgument),
        ("get", ("/a", 0), InvalidArgument), ("range", ("/", 0), InvalidArgument),
        ("range", ("p" * 4097,), RequestTooLarge), ("range", ("/", None, "token"), InvalidArgument),
        ("watch", (("/",) * 65,), InvalidArgument),
        ("watch", ((5,),), InvalidArgument), ("watch", (None,), InvalidArgument),
        ("nonsense", (), ProtocolVersion), (7, (), ProtocolVersion), (("put",), (), ProtocolVersion),
        (None, (), ProtocolVersion), ("x" * 10_000, (), ProtocolVersion),
    ],
)  # fmt: skip
def test_invalid_argument_raises_specific_error(op, arguments, error):
    with pytest.raises(error) as caught:
        client.check(_build_request(op, *arguments))
    assert type(caught.value) is error
    assert len(str(caught.value)) < 200


@pytest.mark.parametrize(
    ("position", "value"),
    [
        (2, None), (2, -1), (2, True), (2, 2**53 + 1), (3, 0), (3, "5"), (4, "fresh"), (4, -1), (4, b"session"),
        (5, 7), (5, (1,)), (5, (1, -1)), (5, [1, 1]), (6, 5), (7, 5), (8, 5),
    ],
)  # fmt: skip
def test_invalid_header_field_is_rejected(position, value):
    fields = list(_build_request("get", "/a"))
    fields[position] = value
    with pytest.raises(InvalidArgument):
        client.check(tuple(fields))


def _with_one_float(value, number):
    """Yield copies of `value`, in each of which `number` replaces another integer."""
    if type(value) is int:
        yield number
    elif type(value) is tuple:
        for position, item in enumerate(value):
            for changed_item in _with_one_float(item, number):
                yield (*value[:position], changed_item, *value[position + 1 :])


@pytest.mark.parametrize(
    ("number", "message"),
    [(2.0**32, "not a float: .*BigInt"), (1.0, "not a float$"), (float("inf"), "not a float$")],
)
def test_float_in_any_integer_field_is_named_as_the_cause(number, message):
    for op, (_, arguments) in REQUESTS.items():
        for request in _with_one_float((1, op, 1, 5, None, (9, 8), 7, 6, 4, *arguments), number):
            with pytest.raises((InvalidArgument, ProtocolVersion), match=message):
                client.check(request)


@pytest.mark.parametrize("version", [0, 2, None, "1", 1.0, True, (1,)])
def test_unsupported_protocol_version_is_rejected(version):
    with pytest.raises(ProtocolVersion):
        client.check((version, "get", 1))


@pytest.mark.parametrize("position", range(11))
def test_deeply_nested_field_is_rejected_without_recursion_error(position):
    """A repr in the error message would raise RecursionError, which a client must not be able to cause."""
    fields = [codec.pack(field) for field in _build_request("put", "/a", b"v")]
    fields[position] = b"\x91" * 1_015 + b"\x01"
    with pytest.raises((InvalidArgument, ProtocolVersion)):
        client.check(codec.unpack(bytes([0x90 + len(fields)]) + b"".join(fields)))


@pytest.mark.parametrize("raw_request", [None, 5, "x", b"x", (), (1,), (1, "get"), [1, "get", 1], {1: 2}])
def test_message_without_request_structure_raises_invalid_argument(raw_request):
    with pytest.raises(InvalidArgument):
        client.check(raw_request)
    assert not client.is_request(raw_request)


def test_message_is_recognized_as_request_by_valid_request_id_alone():
    assert client.is_request((9, None, 77))
    assert not client.is_request((9, None, True))
    assert not client.is_request((9, None, -1))


def test_operations_have_expected_read_write_or_internal_kind():
    kinds = {op: OPERATIONS[op].kind for op in OPERATIONS}
    assert [op for op, kind in kinds.items() if kind == INTERNAL] == [
        "expire", "quota_init", "digest_report", "announce", "raise_feature_level", "confirm_feature_level", "reject",
    ]  # fmt: skip
    assert {op for op, kind in kinds.items() if kind == READ} == {
        "get",
        "lock_list",
        "read_txn",
        "range",
        "get_children",
        "get_bulk",
        "lease_confirm",
        "lock_waiter",
        "private_leases",
        "etcd_members",
        "audit",
        "revisions_before",
        "user_list",
        "role_list",
        "user_login",
        "quota",
        "key_sizes",
    }
    assert set(kinds.values()) == {WRITE, INTERNAL, READ, WATCH, ADMIN}


def _random_value(rng, depth):
    choice = rng.randrange(11 if depth else 9)
    if choice < 9:
        return (
            None, True, rng.randrange(-3, 3), rng.randrange(2**60), 0.5, "/a", b"v", "", rng.choice(list(OPERATIONS)),
        )[choice]  # fmt: skip
    return tuple(_random_value(rng, depth - 1) for _ in range(rng.randrange(4)))


@pytest.mark.slow
def test_random_requests_pass_validation_or_raise_known_errors():
    rng = random.Random(7)
    valid_count = 0
    for _ in range(20_000):
        op = rng.choice(list(OPERATIONS))
        arguments = list(REQUESTS[op][1])
        fields = list(_build_request(op, *arguments))
        for _ in range(rng.randrange(3)):
            fields[rng.randrange(len(fields))] = _random_value(rng, 2)
        raw_request = tuple(fields[: rng.randrange(len(fields) + 1)] if rng.random() < 0.3 else fields)
        try:
            request = client.check(raw_request)
        except (InvalidArgument, ProtocolVersion, KeyEmpty, RequestTooLarge):
            continue
        valid_count += 1
        assert len(request) == client.ARGS + len(OPERATIONS[request[1]].arguments)
        assert client.check(request) == request
    assert 4_000 < valid_count < 18_000


@pytest.mark.slow
def test_corrupt_request_bytes_raise_only_known_errors():
    rng = random.Random(8)
    intact_body = b"".join(client.pack_request(op, 5, *arguments) for op, (arguments, _) in REQUESTS.items())
    for _ in range(5_000):
        corrupt_body = bytearray(intact_body[: rng.randrange(1, len(intact_body))])
        for _ in range(rng.randrange(3)):
            corrupt_body[rng.randrange(len(corrupt_body))] = rng.randrange(256)
        try:
            for raw_request in codec.unpack_stream(bytes(corrupt_body)):
                client.check(raw_request)
        except (codec.Malformed, InvalidArgument, ProtocolVersion, KeyEmpty, RequestTooLarge):
            continue
