"""Checks of single arguments of a client's request.

A check takes the argument's name and value, and raises InvalidArgument, KeyEmpty or RequestTooLarge. It returns None, or what to use in
place of the value: bytes that are a key become one (`byte_key.py`).
They are pure and the same on every replica. Their texts never quote the value, which may be of any size and depth.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, TypeAlias

from danube_raft.errors import InvalidArgument, KeyEmpty, RequestTooLarge
from danube_raft.wire.byte_key import AnyKey, ByteKey, key_of
from danube_raft.wire.limits import (
    MAX_BOUND_BYTES,
    MAX_EXPIRED_LEASES,
    MAX_IDS,
    MAX_INTEGER,
    MAX_KEY_BYTES,
    MAX_LEASE,
    MAX_PATHS,
    MAX_POSITIONS,
    MAX_PREFIXES,
)

Check: TypeAlias = Callable[[str, Any], Any]

COUNTERS = "/counters/"
"""The counter NAME is the key `/counters/NAME`, which only `allocate_id` writes."""
USERS = "/danube-raft/users/"
MARKS = "/danube-raft/counters/"
OWN = (USERS, MARKS)
"""The store has its own records below these. The rest of /danube-raft/ is free: Danube's brokers elect their leader there."""
USER_COPIES = "/users/"
"""Users are here in a cluster of feature level 1, and their copies after that (see `kv/reserved.py`)."""
MAX_TEXT = 300
"""More than the longest address has."""
ACTIONS = ("add", "promote", "demote", "remove", "transfer")

NO_SPACE_ALARM = "nospace"
CORRUPT_ALARM = "corrupt"

READ_ACCESS, WRITE_ACCESS, FULL_ACCESS = ACCESSES = ("read", "write", "readwrite")
"""What a role may permit on a range of keys, in the order of etcd's permission types."""
MAX_NAME_BYTES = 512
MAX_PASSWORD_HASH_BYTES = 256
SECRET_BYTES = 32

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
_Z85 = re.compile(r"[0-9A-Za-z.:+=^!/*?&<>()\[\]{}@%$#-]{40}")


def key(name: str, value: Any) -> AnyKey | None:
    """A key."""
    # Each replica checks the key of each write, so the usual ones take the shortest way.
    if type(value) is bytes and 0 < len(value) <= MAX_KEY_BYTES:
        return key_of(value)
    if type(value) is str and 0 < len(value) <= MAX_KEY_BYTES and value.isascii():
        return None
    made = prefix(name, value)
    if not value:
        raise KeyEmpty(f"{name} must not be empty")
    return made


def counter(name: str, value: Any) -> None:
    """A counter's name. Together with `COUNTERS` it is a key that clients can read."""
    _text_key(name, value, MAX_KEY_BYTES - len(COUNTERS))


def lock(name: str, value: Any) -> None:
    """The name of a lock. With a slash and the id of a lease it is a key that clients may write."""
    _text_key(name, value, MAX_KEY_BYTES - len(f"/{MAX_INTEGER}"))


def _text_key(name: str, value: Any, max_bytes: int) -> None:
    if type(value) is not str:
        raise InvalidArgument(f"{name} must be a string")
    prefix(name, value, max_bytes)
    key(name, value)


def prefix(name: str, value: Any, max_bytes: int = MAX_KEY_BYTES) -> AnyKey | None:
    """A prefix; empty for everything."""
    if type(value) is not str:
        return _bytes(name, value, max_bytes)
    try:
        size = len(value) if value.isascii() else len(value.encode())
    except UnicodeEncodeError:
        # Half of a surrogate pair: Python makes it of undecodable bytes of a command line. It cannot be packed.
        raise InvalidArgument(f"{name} is not valid Unicode, so it has no UTF-8") from None
    if size > max_bytes:
        raise RequestTooLarge(f"{name} is longer than {max_bytes} bytes")
    return None


def bound(name: str, value: Any) -> AnyKey | None:
    """The start or the end of a range."""
    return prefix(name, value, MAX_BOUND_BYTES)


def _bytes(name: str, value: Any, max_bytes: int) -> AnyKey | None:
    if not isinstance(value, bytes):
        raise InvalidArgument(f"{name} must be a string or bytes")
    if len(value) > max_bytes:
        raise RequestTooLarge(f"{name} is longer than {max_bytes} bytes")
    return None if type(value) is ByteKey else key_of(value)


def optional(check: Check) -> Check:
    """What `check` accepts, or nil."""

    def check_unless_nil(name: str, value: Any) -> Any:
        return None if value is None else check(name, value)

    return check_unless_nil


def prefixes(name: str, value: Any) -> Any:
    """One prefix, or a list of them."""
    if type(value) is not tuple:
        return prefix(name, value)
    if len(value) > MAX_PREFIXES:
        raise InvalidArgument(f"{name} must list up to {MAX_PREFIXES} prefixes")
    return replaced(value, [prefix(name, item) for item in value])


def replaced(items: tuple[Any, ...], made: list[Any]) -> tuple[Any, ...] | None:
    """The items with those in place that were made of them; None if none was."""
    if made.count(None) == len(made):
        return None
    return tuple([item if new is None else new for item, new in zip(items, made, strict=True)])


def binary(name: str, value: Any) -> None:
    """A value."""
    if type(value) is not bytes:
        raise InvalidArgument(f"{name} must be bytes (MessagePack bin)")


def flag(name: str, value: Any) -> None:
    """True or false."""
    if type(value) is not bool:
        raise InvalidArgument(f"{name} must be true or false")


def natural(name: str, value: Any) -> None:
    """An integer from 0 to 2^53."""
    if type(value) is not int or not 0 <= value <= MAX_INTEGER:
        raise InvalidArgument(f"{name} must be an integer from 0 to 2^53")


def watches(name: str, value: Any) -> None:
    """An array of ids of watches."""
    if type(value) is not tuple or len(value) > MAX_POSITIONS:
        raise InvalidArgument(f"{name} must be an array of at most {MAX_POSITIONS} ids")
    for each in value:
        natural(name, each)


def positive(name: str, value: Any) -> None:
    """An integer from 1 to 2^53."""
    if type(value) is not int or not 1 <= value <= MAX_INTEGER:
        raise InvalidArgument(f"{name} must be an integer from 1 to 2^53")


def lease(name: str, value: Any) -> None:
    """The id of a lease, from 1 to 2^64 - 1."""
    if type(value) is not int or not 1 <= value <= MAX_LEASE:
        raise InvalidArgument(f"{name} must be an integer from 1 to 2^64 - 1")


def member(name: str, value: Any) -> None:
    """Validate an etcd member ID. The member does not have to exist."""
    if type(value) is not int or not 0 <= value < 2**64:
        raise InvalidArgument(f"{name} must be an integer from 0 to 2^64 - 1")


def lease_or_none(name: str, value: Any) -> None:
    """The id of a lease; 0: none."""
    if type(value) is not int or value:
        lease(name, value)


def block(name: str, value: Any) -> None:
    """How many ids to take at once."""
    if type(value) is not int or not 1 <= value <= MAX_IDS:
        raise InvalidArgument(f"{name} must be an integer from 1 to {MAX_IDS}")


def leases(name: str, value: Any) -> None:
    """Ids of leases."""
    if type(value) is not tuple or not 1 <= len(value) <= MAX_EXPIRED_LEASES:
        raise InvalidArgument(f"{name} must be a list of 1 to {MAX_EXPIRED_LEASES} leases")
    for each in value:
        lease(name, each)


def expected(name: str, value: Any) -> None:
    """What a swap expects: nil absent, an integer a mod_revision, bytes a value."""
    if value is not None and type(value) is not bytes:
        positive(name, value)


def one_of(*names: str) -> Check:
    """One of these names."""

    def check_name(name: str, value: Any) -> None:
        if value not in names:
            raise InvalidArgument(f"{name} must be one of {', '.join(names)}")

    return check_name


def text(name: str, value: Any) -> None:
    """A short text, such as an address or a node id."""
    if type(value) is not str or len(value) > MAX_TEXT:
        raise InvalidArgument(f"{name} must be a text of at most {MAX_TEXT} characters")


def user_name(name: str, value: Any) -> None:
    """The name of a user or of a holder. It appears in logs and in the names of files."""
    if type(value) is not str or not _NAME.fullmatch(value):
        raise InvalidArgument(
            f"{name} must have 1 to 100 letters, digits or any of . _ - and begin with none of these"
        )


def is_user_name(value: str) -> bool:
    """Whether a user with this name can have access keys and paths."""
    return _NAME.fullmatch(value) is not None


def name_or_empty(name: str, value: Any) -> None:
    """The name of a user or role as etcd allows it, or an empty string."""
    if type(value) is not str:
        raise InvalidArgument(f"{name} must be a string")
    prefix(name, value, MAX_NAME_BYTES)


def any_name(name: str, value: Any) -> None:
    """The name of a user or role as etcd allows it: any text."""
    name_or_empty(name, value)
    if not value:
        raise InvalidArgument(f"{name} must not be empty")


def password_hash(name: str, value: Any) -> None:
    """A bcrypt hash; nil: no password. An empty or malformed hash matches no password."""
    if value is not None and (type(value) is not bytes or len(value) > MAX_PASSWORD_HASH_BYTES):
        raise InvalidArgument(
            f"{name} must be nil or a bcrypt hash of at most {MAX_PASSWORD_HASH_BYTES} bytes"
        )


def secret(name: str, value: Any) -> None:
    """Random bytes from which tokens are derived."""
    if type(value) is not bytes or len(value) != SECRET_BYTES:
        raise InvalidArgument(f"{name} must be {SECRET_BYTES} random bytes")


def permission_bound(name: str, value: Any) -> None:
    """The key or the range end of a permission. It stays bytes, exactly as it was granted."""
    binary(name, value)
    _bytes(name, value, MAX_BOUND_BYTES)


def public_key(name: str, value: Any) -> None:
    """A public key, in Z85."""
    if type(value) is not str or not _Z85.fullmatch(value):
        raise InvalidArgument(f"{name} must be the 40 characters of a public key in Z85")


def paths(name: str, value: Any) -> None:
    """The paths of a right, which are text: `/a` for that key and everything below `/a/`, `/a*` for every key that begins so."""
    if type(value) is not tuple or len(value) > MAX_PATHS:
        raise InvalidArgument(f"{name} must be a list of at most {MAX_PATHS} paths")
    for path in value:
        _text_key(name, path, MAX_KEY_BYTES)


def token(name: str, value: Any) -> None:
    """A continue token, or nil."""
    if value is not None and type(value) is not bytes:
        raise InvalidArgument(f"{name} must be a continue token from an earlier page")


def sha256(name: str, value: Any) -> None:
    """A SHA-256 hash."""
    if type(value) is not bytes or len(value) != 32:
        raise InvalidArgument(f"{name} must be the 32 bytes of a SHA-256")


def pairs(name: str, value: Any) -> None:
    """(lease, generation) pairs."""
    if type(value) is not tuple or len(value) > MAX_EXPIRED_LEASES:
        raise InvalidArgument(
            f"{name} must be a list of at most {MAX_EXPIRED_LEASES} (lease, generation) pairs"
        )
    for pair in value:
        if type(pair) is not tuple or len(pair) != 2:
            raise InvalidArgument(f"{name} must be a list of (lease, generation) pairs")
        lease(name, pair[0])
        natural(name, pair[1])


optional_positive = optional(positive)
