"""Reads from a running etcd for the import: pages of keys, leases and a watch.

Lease ids are signed in etcd and unsigned in the store. This module takes and returns unsigned ids.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator
from contextlib import closing

from ..copying.revision_order import KeyChange
from .etcd_client import EtcdClient
from .etcd_server import (
    COMPACTED,
    RESOURCE_EXHAUSTED,
    UNAVAILABLE,
    ConnectCallback,
    EtcdMethod,
    EtcdRequestError,
    Message,
    decode_bytes_field,
)

RANGE = EtcdMethod("/etcdserverpb.KV/Range", "kv/range")
WATCH = EtcdMethod("/etcdserverpb.Watch/Watch", "watch")
LIST_LEASES = EtcdMethod("/etcdserverpb.Lease/LeaseLeases", "lease/leases")
LEASE_TIME_TO_LIVE = EtcdMethod("/etcdserverpb.Lease/LeaseTimeToLive", "lease/timetolive")

FIRST_PAGE_KEYS = 64
MAX_PAGE_KEYS = 10_000
"""etcd counts all remaining keys for each page, so small pages are slow."""
TARGET_PAGE_BYTES = 2 << 20
"""The size that pages aim for. The gateway of some etcd versions rejects a response above 4 MiB."""
ALL_KEYS = {"key": "AA==", "range_end": "AA=="}
LEASE_ID_MODULUS = 2**64


class EtcdSource(EtcdClient):
    """An etcd cluster as the source of an import."""

    def pages(self) -> Iterator[list[KeyChange]]:
        """All keys. Each page shows the latest revision, so a compaction does not affect the listing."""
        start_key = b"\0"
        limit = FIRST_PAGE_KEYS
        while True:
            try:
                response = self.call(RANGE, key=base64.b64encode(start_key).decode(), range_end="AA==", limit=limit)
            except EtcdRequestError as error:
                if error.code != RESOURCE_EXHAUSTED or limit == 1:
                    raise
                limit //= 2
                continue

            page = [_to_key_change(kv) for kv in response.get("kvs", ())]
            yield page
            if not page or not response.get("more"):
                return

            start_key = page[-1].key + b"\0"
            limit = max(1, min(4 * limit, MAX_PAGE_KEYS, len(page) * TARGET_PAGE_BYTES // total_bytes(page)))

    def revision(self) -> int:
        """The revision of the last change."""
        return int(self._fetch_response_header().get("revision", 0))

    def cluster_id(self) -> int:
        """The id of the etcd cluster."""
        return int(self._fetch_response_header().get("cluster_id", 0))

    def _fetch_response_header(self) -> Message:
        header: Message = self.call(RANGE, key="AA==", keys_only=True)["header"]
        return header

    def lease_ttl_s(self, lease: int) -> int:
        """The TTL that a lease was granted with; 0: etcd no longer has the lease."""
        signed_id = lease - LEASE_ID_MODULUS if lease >= LEASE_ID_MODULUS // 2 else lease
        return int(self.call(LEASE_TIME_TO_LIVE, ID=str(signed_id)).get("grantedTTL", 0))

    def leases(self) -> set[int]:
        """The ids of all leases."""
        return {int(lease["ID"]) % LEASE_ID_MODULUS for lease in self.call(LIST_LEASES).get("leases", ())}

    def watch(self, revision: int, on_connect: ConnectCallback) -> Iterator[list[KeyChange]]:
        """All changes from this revision on, in whole revisions. Raises EtcdRequestError when the watch is closed."""
        # This call renews a stale token and selects a server that is available.
        self.revision()
        request = {"create_request": {**ALL_KEYS, "start_revision": str(revision), "fragment": True}}
        changes: list[KeyChange] = []

        with closing(self.stream(WATCH, request, on_connect)) as messages:
            for message in messages:
                if int(message.get("compact_revision", 0)):
                    raise EtcdRequestError("the changes that the import needs were compacted", COMPACTED)
                if message.get("canceled"):
                    raise EtcdRequestError(message.get("cancel_reason", "the watch was canceled"), UNAVAILABLE)
                changes += (
                    _to_key_change(event["kv"], event.get("type") == "DELETE") for event in message.get("events", ())
                )
                if changes and not message.get("fragment"):
                    yield changes
                    changes = []
        raise EtcdRequestError("the server closed the watch", UNAVAILABLE)


def total_bytes(changes: list[KeyChange]) -> int:
    """The bytes of all keys and values."""
    return sum(len(change.key) + len(change.value or b"") for change in changes)


def _to_key_change(kv: Message, is_deleted: bool = False) -> KeyChange:
    return KeyChange(
        decode_bytes_field(kv["key"]),
        None if is_deleted else decode_bytes_field(kv.get("value", b"")),
        int(kv.get("lease", 0)) % LEASE_ID_MODULUS,
        int(kv.get("create_revision", 0)),
        int(kv.get("mod_revision", 0)),
    )
