"""The failed handshakes of one request, which explain why it could not be sent. No I/O."""

from __future__ import annotations

from collections import Counter


class HandshakeFailures:
    """The reasons are the fields of `HandshakeFailure` (`keyring.py`). An empty reason means that there is none."""

    def __init__(self) -> None:
        self.auth_failure = ""
        """The reason for the last rejection of the access key."""
        self.port_failure = ""
        """The last reason why a port has accepted no new client, such as its connection limit."""
        self.auth_failure_counts: Counter[int] = Counter()
        """How many attempts have failed because of the access key, by endpoint index."""

    def record_reasons(self, endpoint: str, addresses: tuple[str, ...], auth_failure: str, port_failure: str) -> None:
        """Remember the reasons of a failed connection to `endpoint`, for the final error."""
        if port_failure:
            self.port_failure = port_failure
        if auth_failure:
            self.auth_failure = auth_failure
        elif port_failure and all(addresses[index] == endpoint for index in self.auth_failure_counts):
            # During a key rotation, this endpoint may have failed the handshake with the client's other key.
            self.auth_failure = ""
