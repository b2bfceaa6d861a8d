"""Validators for the individual arguments of a client request.

A validator takes the argument's name and value, and raises InvalidArgument, KeyEmpty or RequestTooLarge. It returns
None or a replacement for the value: a key given as bytes is converted to its canonical form (`byte_key.py`).

Validators are pure, and behave identically on every replica. Their messages never quote the value, which may be
arbitrarily large or deeply nested.

A client validates its requests before it packs them, so a string may be of a subclass of `str`, such as a `StrEnum`.
`isinstance` would also accept proxies of strings, which MessagePack cannot pack.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, TypeAlias

from danube_raft.errors import InvalidArgument, KeyEmpty, RequestTooLarge
from danube_raft.wire import limits
from danube_raft.wire.byte_key import AnyKey, ByteKey, to_key
from danube_raft.wire.codec import WireArray
from danube_raft.wire.entry import MAX_ETCD_MEMBER_BYTES
from danube_raft.wire.limits import MAX_INTEGER, MAX_KEY_BYTES

Validator: TypeAlias = Callable[[str, Any], Any]

COUNTERS_PREFIX = "/counters/"
"""The counter NAME is the key `/counters/NAME`, which only `allocate_id` and `advance_counter` write."""
USERS_PREFIX = "/danube-raft/users/"
COUNTER_MARKER_KEYS_PREFIX = "/danube-raft/counters/"
RESERVED_PREFIXES = (USERS_PREFIX, COUNTER_MARKER_KEYS_PREFIX)
"""Prefixes reserved for the store's own records. The rest of /danube-raft/ is available to clients;
Danube's brokers use it for leader election.
"""
HOLD_FEATURE_LEVEL_KEY = "/danube-raft/hold-feature-level"
"""While this key exists, the feature level does not rise, so an operator can still roll back."""
LEGACY_USERS_PREFIX = "/users/"
"""Holds the user records at feature level 1, and copies of them at higher levels (see `kv/reserved.py`)."""
MAX_TEXT_CHARS = 300
"""Longer than the longest valid address."""
MEMBER_ACTIONS = ("add", "promote", "demote", "remove", "transfer")

NO_SPACE_ALARM = "nospace"
CORRUPT_ALARM = "corrupt"

READ_ACCESS = "read"
WRITE_ACCESS = "write"
FULL_ACCESS = "readwrite"
ACCESS_TYPES = (READ_ACCESS, WRITE_ACCESS, FULL_ACCESS)
"""What a role may permit on a range of keys, in the order of etcd's permission types."""
MAX_ETCD_NAME_BYTES = 512
MAX_PASSWORD_HASH_BYTES = 256
TOKEN_SECRET_BYTES = 32

_USER_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
_PUBLIC_KEY_PATTERN = re.compile(r"[0-9A-Za-z.:+=^!/*?&<>()\[\]{}@%$#-]{40}")


def explain_float(value: Any) -> str:
    """Return the end of the message that rejects `value` as an integer. It is empty unless `value` is a float."""
    if type(value) is not float:
        return ""
    if value.is_integer() and value >= 2**32:
        return ", not a float: encode it as a 64-bit integer (in JavaScript, pass a BigInt)"
    return ", not a float"


def check_key(arg_name: str, value: Any) -> AnyKey | None:
    """A key."""
    # Fast paths for common keys, because every replica validates the key of every write.
    if type(value) is bytes and 0 < len(value) <= MAX_KEY_BYTES:
        return to_key(value)
    if type(value) is str and 0 < len(value) <= MAX_KEY_BYTES and value.isascii():
        return None
    canonical_key = check_prefix(arg_name, value)
    if not value:
        raise KeyEmpty(f"{arg_name} must not be empty")
    return canonical_key


def _check_binary_key(arg_name: str, value: Any) -> None:
    check_bytes(arg_name, value)
    check_key(arg_name, value)


def check_counter_name(arg_name: str, value: Any) -> None:
    """A counter name. Prefixed with `COUNTERS_PREFIX`, it forms a key that clients can read."""
    _check_text_key(arg_name, value, MAX_KEY_BYTES - len(COUNTERS_PREFIX))


def check_lock_name(arg_name: str, value: Any) -> None:
    """A lock name. Followed by a slash and a lease ID, it forms a key that clients may write."""
    _check_text_key(arg_name, value, MAX_KEY_BYTES - len(f"/{MAX_INTEGER}"))


def _check_text_key(arg_name: str, value: Any, max_bytes: int = MAX_KEY_BYTES) -> None:
    if not issubclass(type(value), str):
        raise InvalidArgument(f"{arg_name} must be a string")
    check_prefix(arg_name, value, max_bytes)
    check_key(arg_name, value)


def check_prefix(arg_name: str, value: Any, max_bytes: int = MAX_KEY_BYTES) -> AnyKey | None:
    """A key prefix. The empty prefix matches all keys."""
    if not issubclass(type(value), str):
        return _check_key_bytes(arg_name, value, max_bytes)
    try:
        size = len(value) if value.isascii() else len(value.encode())
    except UnicodeEncodeError:
        # A lone surrogate, which Python produces for undecodable command-line bytes. It cannot be packed.
        raise InvalidArgument(f"{arg_name} is not valid Unicode and cannot be encoded as UTF-8") from None
    if size > max_bytes:
        raise RequestTooLarge(f"{arg_name} is longer than {max_bytes} bytes")
    return None


def check_range_bound(arg_name: str, value: Any) -> AnyKey | None:
    """The start or the end of a range."""
    return check_prefix(arg_name, value, limits.MAX_RANGE_BOUND_BYTES)


def _check_key_bytes(arg_name: str, value: Any, max_bytes: int) -> AnyKey | None:
    if not isinstance(value, bytes):
        raise InvalidArgument(f"{arg_name} must be a string or bytes")
    if len(value) > max_bytes:
        raise RequestTooLarge(f"{arg_name} is longer than {max_bytes} bytes")
    return None if type(value) is ByteKey else to_key(value)


def check_quota(arg_name: str, value: Any) -> None:
    """The store's quota, in bytes."""
    if type(value) is not int or not limits.MIN_QUOTA_BYTES <= value <= limits.MAX_QUOTA_BYTES:
        raise InvalidArgument(
            f"{arg_name} must be a number of bytes from {limits.MIN_QUOTA_BYTES >> 20} MiB to "
            f"{limits.MAX_QUOTA_BYTES >> 30} GiB{explain_float(value)}"
        )


def optional(check: Validator) -> Validator:
    """Return a validator that accepts nil as well as everything that `check` accepts."""

    def check_unless_nil(arg_name: str, value: Any) -> Any:
        return None if value is None else check(arg_name, value)

    return check_unless_nil


def check_prefixes(arg_name: str, value: Any) -> Any:
    """One prefix, or a list of them."""
    if type(value) is not tuple:
        return check_prefix(arg_name, value)
    if len(value) > limits.MAX_WATCH_PREFIXES:
        raise InvalidArgument(f"{arg_name} must list up to {limits.MAX_WATCH_PREFIXES} prefixes")
    return replace_with_canonical_items(value, [check_prefix(arg_name, item) for item in value])


def replace_with_canonical_items(items: WireArray, replacements: list[Any]) -> WireArray | None:
    """Return `items` with each replacement in `replacements` that is not None applied, or None if there are none."""
    if replacements.count(None) == len(replacements):
        return None
    return tuple(
        [item if replacement is None else replacement for item, replacement in zip(items, replacements, strict=True)]
    )


def check_bytes(arg_name: str, value: Any) -> None:
    """A value."""
    if type(value) is not bytes:
        raise InvalidArgument(f"{arg_name} must be bytes (MessagePack bin)")


def check_bool(arg_name: str, value: Any) -> None:
    """True or false."""
    if type(value) is not bool:
        raise InvalidArgument(f"{arg_name} must be true or false")


def integer_between(lowest: int, highest: int, highest_text: str = "") -> Validator:
    """Return a validator for the integers from `lowest` to `highest`, which messages show as `highest_text`."""
    description = f"an integer from {lowest} to {highest_text or highest}"

    def check_integer(arg_name: str, value: Any) -> None:
        if type(value) is not int or not lowest <= value <= highest:
            raise InvalidArgument(f"{arg_name} must be {description}{explain_float(value)}")

    return check_integer


def array_of(check_item: Validator, min_items: int, max_items: int, description: str) -> Validator:
    """Return a validator for an array whose items need no conversion. `{}` in `description` stands for `max_items`."""

    def check_array(arg_name: str, value: Any) -> None:
        if type(value) is not tuple or not min_items <= len(value) <= max_items:
            raise InvalidArgument(f"{arg_name} must be {description.format(max_items)}")
        for item in value:
            check_item(arg_name, item)

    return check_array


def check_peer_urls(arg_name: str, value: Any) -> None:
    """An array of strings. The leader validates them as URLs."""
    if (
        type(value) is not tuple
        or not all(type(url) is str for url in value)
        or sum(map(len, value)) + len(value) > MAX_ETCD_MEMBER_BYTES
    ):
        raise InvalidArgument(f"{arg_name} must be a list of URLs with at most {MAX_ETCD_MEMBER_BYTES} bytes in all")


def check_lease_id_or_zero(arg_name: str, value: Any) -> None:
    """A lease ID, or 0 for no lease."""
    if type(value) is not int or value:
        check_lease_id(arg_name, value)


def check_cas_expectation(arg_name: str, value: Any) -> None:
    """The expectation of a compare-and-swap: nil (the key is absent), an integer (mod_revision) or bytes (value)."""
    if value is not None and type(value) is not bytes:
        check_positive(arg_name, value)


def one_of(*choices: str) -> Validator:
    """Return a validator that accepts only `choices`."""

    def check_choice(arg_name: str, value: Any) -> None:
        if value not in choices:
            raise InvalidArgument(f"{arg_name} must be one of {', '.join(choices)}")

    return check_choice


def check_text(arg_name: str, value: Any) -> None:
    """A short string, such as an address or a node ID."""
    if not issubclass(type(value), str) or len(value) > MAX_TEXT_CHARS:
        raise InvalidArgument(f"{arg_name} must be a string of at most {MAX_TEXT_CHARS} characters")


def check_user_name(arg_name: str, value: Any) -> None:
    """The name of a user or of a key owner (`holder`). It appears in logs and file names."""
    if not issubclass(type(value), str) or not _USER_NAME_PATTERN.fullmatch(value):
        raise InvalidArgument(
            f"{arg_name} must be 1 to 100 letters, digits or any of . _ - and must start with a letter or digit"
        )


def check_etcd_name_or_empty(arg_name: str, value: Any) -> None:
    """The name of a user or role as etcd allows it, or an empty string."""
    if not issubclass(type(value), str):
        raise InvalidArgument(f"{arg_name} must be a string")
    check_prefix(arg_name, value, MAX_ETCD_NAME_BYTES)


def check_etcd_name(arg_name: str, value: Any) -> None:
    """The name of a user or role as etcd allows it: any text."""
    check_etcd_name_or_empty(arg_name, value)
    if not value:
        raise InvalidArgument(f"{arg_name} must not be empty")


def check_password_hash(arg_name: str, value: Any) -> None:
    """A bcrypt hash; nil: no password. An empty or malformed hash matches no password."""
    if value is not None and (type(value) is not bytes or len(value) > MAX_PASSWORD_HASH_BYTES):
        raise InvalidArgument(f"{arg_name} must be nil or a bcrypt hash of at most {MAX_PASSWORD_HASH_BYTES} bytes")


def check_token_secret(arg_name: str, value: Any) -> None:
    """Random bytes from which tokens are derived."""
    if type(value) is not bytes or len(value) != TOKEN_SECRET_BYTES:
        raise InvalidArgument(f"{arg_name} must be {TOKEN_SECRET_BYTES} random bytes")


def check_permission_range_key(arg_name: str, value: Any) -> None:
    """The key or the range end of a permission. It stays bytes, exactly as it was granted."""
    check_bytes(arg_name, value)
    _check_key_bytes(arg_name, value, limits.MAX_RANGE_BOUND_BYTES)


def check_public_key(arg_name: str, value: Any) -> None:
    """A public key, in Z85."""
    if not issubclass(type(value), str) or not _PUBLIC_KEY_PATTERN.fullmatch(value):
        raise InvalidArgument(f"{arg_name} must be a Z85-encoded public key of 40 characters")


def check_continue_token(arg_name: str, value: Any) -> None:
    """A continue token, or nil."""
    if value is not None and type(value) is not bytes:
        raise InvalidArgument(f"{arg_name} must be a continue token from an earlier page")


def check_sha256(arg_name: str, value: Any) -> None:
    """A SHA-256 hash."""
    if type(value) is not bytes or len(value) != 32:
        raise InvalidArgument(f"{arg_name} must be a SHA-256 hash of 32 bytes")


def _check_lease_generation(arg_name: str, pair: Any) -> None:
    """A (lease, generation) pair."""
    if type(pair) is not tuple or len(pair) != 2:
        raise InvalidArgument(f"{arg_name} must be a list of (lease, generation) pairs")
    check_lease_id(arg_name, pair[0])
    check_non_negative(arg_name, pair[1])


check_non_negative = integer_between(0, MAX_INTEGER, "2^53")
check_positive = integer_between(1, MAX_INTEGER, "2^53")
check_optional_positive = optional(check_positive)
check_lease_id = integer_between(1, limits.MAX_LEASE_ID, "2^64 - 1")
check_member_id = integer_between(0, 2**64 - 1, "2^64 - 1")
"""An etcd member ID. The member does not have to exist."""
check_id_count = integer_between(1, limits.MAX_IDS_PER_ALLOCATION)
"""The number of IDs to allocate at once."""
check_advanced_id = integer_between(1, limits.MAX_ADVANCED_ID)
"""The ID to which a counter advances."""

check_watch_ids = array_of(check_non_negative, 0, limits.MAX_WATCH_POSITIONS, "an array of at most {} IDs")
check_revisions = array_of(check_non_negative, 0, limits.MAX_AUDIT_REVISIONS, "an array of at most {} revisions")
check_binary_keys = array_of(_check_binary_key, 0, limits.MAX_LISTED_KEYS, "a list of at most {} keys")
check_lease_ids = array_of(check_lease_id, 1, limits.MAX_LEASES_PER_COMMAND, "a list of 1 to {} leases")
check_lease_generations = array_of(
    _check_lease_generation, 0, limits.MAX_LEASES_PER_COMMAND, "a list of at most {} (lease, generation) pairs"
)
check_permission_paths = array_of(_check_text_key, 0, limits.MAX_PERMISSION_PATHS, "a list of at most {} paths")
"""The paths of a permission, as strings: `/a` covers that key and all keys under `/a/`; `/a*` is a plain prefix."""
