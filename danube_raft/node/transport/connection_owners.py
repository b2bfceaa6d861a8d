"""Who holds the connections of the client port.

A connection's *credential* is its public key, or its host if the cluster has no cluster key. libzmq reports the
descriptor when a connection opens or closes, and the credential when it authenticates, but only a message has both. A
connection that has sent none is *silent*. For those, only the number that each credential has opened is known, which is
too high if some have closed again. It is therefore capped by the number of silent connections that are open.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable


class ConnectionOwners:
    """The open connections, by descriptor and by credential."""

    def __init__(self) -> None:
        self.credential_by_descriptor: dict[int, str | None] = {}
        """None for a silent connection, which may still be in its handshake."""
        self._identified_counts: Counter[str] = Counter()
        self._identified_total = 0
        self._silent_counts: Counter[str] = Counter()

    @property
    def _silent_total(self) -> int:
        return len(self.credential_by_descriptor) - self._identified_total

    def record_opened(self, descriptor: int) -> None:
        """Record a connection that the port has accepted."""
        self.record_closed(descriptor)
        self.credential_by_descriptor[descriptor] = None

    def record_admitted(self, credential: str) -> None:
        """Record that one of the silent connections has authenticated."""
        self._silent_counts[credential] = min(self._silent_counts[credential], self._silent_total) + 1

    def record_message(self, descriptor: int, credential: str) -> None:
        """Record the sender of a message. It replaces another, because a message can outlive its connection."""
        _decrement(self._silent_counts, credential)
        self.record_closed(descriptor)
        self.credential_by_descriptor[descriptor] = credential
        self._identified_counts[credential] += 1
        self._identified_total += 1

    def record_closed(self, descriptor: int) -> None:
        """Record that a connection has closed, if it was open."""
        if descriptor not in self.credential_by_descriptor:
            return
        credential = self.credential_by_descriptor.pop(descriptor)
        if credential is not None:
            _decrement(self._identified_counts, credential)
            self._identified_total -= 1
        elif not self._silent_total:
            self._silent_counts.clear()

    def count_held(self, credentials: Iterable[str]) -> int:
        """Return the number of connections with any of these credentials."""
        identified_count = 0
        silent_count = 0
        for credential in credentials:
            identified_count += self._identified_counts.get(credential, 0)
            silent_count += self._silent_counts.get(credential, 0)
        return identified_count + min(silent_count, self._silent_total)

    def count_admitted(self) -> int:
        """Return the number of connections, without those in their handshake."""
        return self._identified_total + min(self._silent_counts.total(), self._silent_total)

    def count_by_credential(self) -> Counter[str]:
        """Return the number of connections of each credential."""
        credentials = self._identified_counts.keys() | self._silent_counts.keys()
        return Counter({credential: self.count_held((credential,)) for credential in credentials})


def _decrement(counts: Counter[str], credential: str) -> None:
    if counts[credential] > 1:
        counts[credential] -= 1
    else:
        counts.pop(credential, None)
