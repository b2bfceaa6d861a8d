"""For each node ID, the boot that responds at its address, and the boot whose messages are accepted.

Invariant: a boot is admitted only if it has responded at the node's current address, its release is not too old, and
its epoch exceeds that of every other boot that was admitted under its ID.

Each fact is one immutable record, which names the address that it holds for. Every query takes the current address, so
nothing must be invalidated when an address changes. `admit` alone writes an admission, and checks the whole invariant
itself. No order of calls can therefore break it.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from danube_raft.wire import peer


class PeerBoot(NamedTuple):
    """A boot of another node, and the Raft address for which it has responded."""

    epoch: int = 0
    nonce: int = 0
    address: str = ""
    is_too_old: bool = False
    """Whether its release cannot work with this one."""

    def has_sent(self, header: peer.Header) -> bool:
        return (self.epoch, self.nonce) == (header.boot_epoch, header.boot_nonce)


class Admission(Enum):
    """The result of `BootTable.admit`."""

    ADMITTED = auto()
    UNKNOWN_BOOT = auto()
    TOO_OLD = auto()
    OLD_COPY = auto()


_NO_BOOT = PeerBoot()


class BootTable:
    """`address` is always the address to which this node now sends for the message's sender."""

    def __init__(self) -> None:
        self._responders: dict[int, PeerBoot] = {}
        self._admitted: dict[int, PeerBoot] = {}

    def responder(self, node_id: int) -> PeerBoot:
        """The boot that last responded at an address of the node."""
        return self._responders.get(node_id, _NO_BOOT)

    def last_admitted(self, node_id: int) -> PeerBoot:
        return self._admitted.get(node_id, _NO_BOOT)

    def record_responder(self, node_id: int, boot: PeerBoot) -> None:
        self._responders[node_id] = boot

    def is_responder(self, header: peer.Header, address: str) -> bool:
        boot = self.responder(header.sender)
        return boot.has_sent(header) and boot.address == address

    def is_admitted(self, header: peer.Header, address: str) -> bool:
        """Every message from a peer takes this path, so it makes no further call."""
        boot = self._admitted.get(header.sender)
        return (
            boot is not None
            and (boot.epoch, boot.nonce, boot.address) == (header.boot_epoch, header.boot_nonce, address)
            and not self._responders[header.sender].is_too_old
        )

    def admit(self, header: peer.Header, address: str) -> Admission:
        """Admit the sender's boot in place of the previous one, if the invariant allows it."""
        if not self.is_responder(header, address):
            return Admission.UNKNOWN_BOOT
        boot = self._responders[header.sender]
        if boot.is_too_old:
            return Admission.TOO_OLD
        previous_boot = self.last_admitted(header.sender)
        if boot.epoch <= previous_boot.epoch and not previous_boot.has_sent(header):
            return Admission.OLD_COPY

        self._admitted[header.sender] = boot
        return Admission.ADMITTED
