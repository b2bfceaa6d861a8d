"""How the store encodes the arguments and decodes the responses of user operations."""

import pytest

from danube_raft.client.core import operation
from danube_raft.errors import InvalidArgument
from danube_raft.wire.client import validate_before_sending
from danube_raft.wire.passwords import verify_password
from danube_raft.wire.user_operations import UserCreateOp, UserPasswordOp


def test_single_permission_path_is_not_split_into_characters():
    """`("/", "a")` would grant permission on every key."""
    request = operation.user_set("u", "/a", ["/b", "/c"], admin=False)
    assert request.args == ("u", ("/a",), ("/b", "/c"), False)
    validate_before_sending(request.op, request.args)


def test_malformed_public_key_is_rejected_before_sending():
    with pytest.raises(InvalidArgument, match="Z85"):
        validate_before_sending("user_key_add", ("u", "h", "secret"))


@pytest.mark.slow
def test_password_request_carries_only_hash():
    first, second = (operation.password_request(UserPasswordOp, "u", "größe") for _ in range(2))
    validate_before_sending(first.op, first.args)
    assert verify_password("größe".encode(), first.args[1])
    assert first.args[2] != second.args[2]


@pytest.mark.parametrize("password", ["", b"x" * 73, "\udc80", 5])
def test_invalid_password_is_rejected(password):
    with pytest.raises(InvalidArgument, match="the password"):
        operation.password_request(UserCreateOp, "u", password)


@pytest.mark.parametrize(
    ("arguments", "expected_range"),
    [
        (("/a", None, False), (b"/a", b"")),
        (("/a", "/c", False), (b"/a", b"/c")),
        (("/a/", None, True), (b"/a/", b"/a0")),
        ((b"a\xff", None, True), (b"a\xff", b"b")),
        ((b"\xff", None, True), (b"\xff", b"\0")),
        (("", None, True), (b"\0", b"\0")),
    ],
)
def test_permission_range_is_encoded_like_etcdctl(arguments, expected_range):
    assert operation.permission_range(*arguments) == expected_range
