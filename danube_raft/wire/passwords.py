"""Password hashes that are interchangeable with etcd's: bcrypt with the prefix `$2a$`.

Both functions take about 60 ms of CPU time and release the GIL, so an event loop calls them in a thread. `bcrypt` is
imported on first use, because most processes never need it.
"""

from __future__ import annotations

import re
from typing import Final

from danube_raft.errors import InvalidArgument

BCRYPT_COST: Final = 10
"""etcd's default. Each step doubles the time."""
MAX_BCRYPT_COST: Final = 15
"""A hash with a higher cost matches no password. Verifying the highest cost, 31, would occupy a thread for days."""
MAX_PASSWORD_BYTES: Final = 72
"""bcrypt ignores the rest of a longer password."""
_HASH_PATTERN: Final = re.compile(rb"\$2[abxy]\$(\d\d)\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}")
_DECOY_HASH: Final = b"$2a$%02d$%b" % (BCRYPT_COST, b"." * 53)


def hash_password(password: bytes) -> bytes:
    """A new hash of a password. Raises InvalidArgument if the password is longer than 72 bytes, as etcd does."""
    import bcrypt  # noqa: PLC0415

    if len(password) > MAX_PASSWORD_BYTES:
        raise InvalidArgument(f"the password is longer than {MAX_PASSWORD_BYTES} bytes, which is bcrypt's limit")
    return bcrypt.hashpw(password, bcrypt.gensalt(BCRYPT_COST, prefix=b"2a"))


def is_usable(password_hash: bytes | None) -> bool:
    """Whether a password can match this hash: it is well-formed, and its cost is at most `MAX_BCRYPT_COST`."""
    match = _HASH_PATTERN.fullmatch(password_hash or b"")
    return match is not None and 4 <= int(match[1]) <= MAX_BCRYPT_COST


def verify_password(password: bytes, password_hash: bytes | None) -> bool:
    """Whether a password matches a hash. As in etcd, only its first 72 bytes count.

    A missing or unusable hash matches no password. It takes as long as a normal hash, so the time does not reveal which
    users exist.
    """
    import bcrypt  # noqa: PLC0415

    if password_hash is None or not is_usable(password_hash):
        bcrypt.checkpw(password[:MAX_PASSWORD_BYTES], _DECOY_HASH)
        return False
    return bcrypt.checkpw(password[:MAX_PASSWORD_BYTES], password_hash)
