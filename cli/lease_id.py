"""Reads a lease ID that a user has copied from this program, which prints decimal, or from `etcdctl`.

`etcdctl` prints a signed hexadecimal number, padded with zeros to 16 characters. It may consist of digits only:

    16                  decimal
    0x10                hexadecimal
    0000000000000010    hexadecimal, because of the leading zero
    694d77aa9e38260f    hexadecimal, because of the letters
    4503599627370496    decimal, but rejected if a lease has the hexadecimal reading as its ID
    010, 1f             rejected: if these were hexadecimal, `10` would seem to be too

The meaning of a text never depends on which leases exist, so a repeated command cannot reach another lease.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from danube_raft.errors import InvalidArgument, LeaseNotFound, PermissionDenied
from danube_raft.wire.limits import MAX_LEASE_ID

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore

_DECIMAL: Final = re.compile(r"[1-9][0-9]{0,19}")
_PREFIXED_HEX: Final = re.compile(r"0x[0-9a-f]{1,16}")
_ETCDCTL_HEX: Final = re.compile(r"[0-9a-f]{16}|-[0-7]?[0-9a-f]{15}|-8000000000000000")


def parse_lease_id(text: str) -> int:
    """Return the lease ID that `text` denotes. Raises InvalidArgument."""
    digits = text.strip().lower()
    lease_id = 0
    if _DECIMAL.fullmatch(digits):
        lease_id = int(digits)
    elif _PREFIXED_HEX.fullmatch(digits) or _ETCDCTL_HEX.fullmatch(digits):
        lease_id = int(digits, 16) & MAX_LEASE_ID
    if not 0 < lease_id <= MAX_LEASE_ID:
        raise InvalidArgument(
            f"{text!r} is not a lease ID: expected a number from 1 to 2^64 - 1, in decimal (31), in hexadecimal "
            "with 0x (0x1f), or in the 16 hexadecimal digits that etcdctl prints (000000000000001f)"
        )
    return lease_id


def resolve_lease_id(store: MetadataStore, text: str) -> int:
    """Like `parse_lease_id`, but also reject a decimal ID that is what `etcdctl` prints for an existing lease."""
    lease_id = parse_lease_id(text)
    digits = text.strip()
    is_ambiguous = _DECIMAL.fullmatch(digits) and _ETCDCTL_HEX.fullmatch(digits)
    if is_ambiguous and _has_lease(store, int(digits, 16)):
        raise InvalidArgument(
            f"the lease ID {digits} is ambiguous: write 0x{digits} for the lease that etcdctl prints as {digits}, "
            f"or {lease_id:#x} for the decimal ID"
        )
    return lease_id


def _has_lease(store: MetadataStore, lease_id: int) -> bool:
    try:
        store.lease_time_to_live(lease_id)
    except (LeaseNotFound, PermissionDenied):
        # The user cannot mean another user's lease.
        return False
    return True
