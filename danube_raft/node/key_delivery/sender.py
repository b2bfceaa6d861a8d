"""Delivers the cluster key to the nodes that may be waiting for it.

A node without a key cannot request it, because the Raft port of a running node accepts only connections that are
encrypted with that key. The sender therefore dials each recipient until the address leaves the list. Each delivery has
its own thread, so that a stalled recipient delays neither the others nor the node.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from danube_raft.config import Config, is_same_address
from danube_raft.config.tls.tls_context import issuer_expiry
from danube_raft.config.tls.x509 import earliest_expiry
from danube_raft.node.key_delivery.channel import ChannelFailed, NotListening, OtherProtocol, PeerChannel, run_exchange
from danube_raft.node.key_delivery.cluster_match import describe_cluster_mismatch
from danube_raft.node.key_delivery.listeners import ListenerKind, fetch_origin_tag, identify_listener
from danube_raft.node.key_delivery.log import log, new_limited_log
from danube_raft.node.system.clocks import monotonic_ms
from danube_raft.wire.credentials import ClusterKey, encode_key_file
from danube_raft.wire.key_delivery import DeliverKey, KeyWanted, TicketReply
from danube_raft.wire.local import KeyRecipients
from danube_raft.wire.status import KeyDeliveryStatus

DELIVERY_INTERVAL_S = 0.5
EXPIRY_CHECK_INTERVAL_S = 10.0
ATTEMPTS_BEFORE_OTHER_KEY_WARNING = 20
"""A seed that has just received the key needs a few seconds until it replies to a query."""
_OTHER_KEY_CAUSE = (
    "that seed node runs with another cluster key, and seems to serve another restore of the same cluster. If so, "
    "stop one of them, because both accept writes. Otherwise, remove that address from seed_nodes"
)


class KeySender:
    """Delivers `keys` in the background until it is closed. Both callbacks are called from other threads."""

    def __init__(
        self,
        config: Config,
        keys: tuple[ClusterKey, ...],
        list_recipients: Callable[[], KeyRecipients],
        read_cluster_id: Callable[[], int],
    ) -> None:
        self.keys = keys
        self._config = config
        self._key_file = encode_key_file(keys)
        self._list_recipients = list_recipients
        self._read_cluster_id = read_cluster_id
        self._failure_log = new_limited_log()
        self._last_cause_by_address: dict[str, str] = {}
        self._failure_by_address: dict[str, str] = {}
        self._other_key_counts: Counter[str] = Counter()
        """By address: the consecutive attempts that have found a related restore with a key."""
        self._certificate_expiry: int | None = None
        self._ca_expiry: int | None = None
        self._is_closed = threading.Event()
        threading.Thread(target=self._run, name="key-sender", daemon=True).start()

    def describe_failures(self) -> str:
        """Describe why the last deliveries failed. A recipient that is down or has a key is no failure."""
        return "; ".join(filter(None, self._failure_by_address.copy().values()))

    def report(self) -> KeyDeliveryStatus:
        """Return the status for `diagnostics`. It has only the keys that have a value."""
        status: KeyDeliveryStatus = {}
        if failures := self.describe_failures():
            status["key_delivery_error"] = failures
        if expiry := self._certificate_expiry:
            status["raft_certificate_expiry_seconds"] = expiry
        if expiry := self._ca_expiry:
            status["raft_ca_expiry_seconds"] = expiry
        return status

    def close(self) -> None:
        """Start no further deliveries."""
        self._is_closed.set()

    def _run(self) -> None:
        deliveries: dict[str, threading.Thread] = {}
        next_expiry_check_at = 0.0
        while not self._is_closed.is_set():
            now = time.monotonic()
            if now >= next_expiry_check_at:
                next_expiry_check_at = now + EXPIRY_CHECK_INTERVAL_S
                self._read_certificate_expiry()

            own_address = self._config.raft_address
            listed = self._list_recipients()
            addresses = (*listed.addresses, *listed.sibling_addresses)
            recipients = {address for address in addresses if not is_same_address(address, own_address)}
            deliveries = {address: thread for address, thread in deliveries.items() if thread.is_alive()}
            for address in self._failure_by_address.copy().keys() - recipients:
                del self._failure_by_address[address]
                self._last_cause_by_address.pop(address, None)
                self._other_key_counts.pop(address, None)

            for address in recipients - deliveries.keys():
                deliveries[address] = threading.Thread(target=self._serve_recipient, args=(address,), daemon=True)
                # If no thread can be started, the next iteration retries.
                with suppress(RuntimeError):
                    deliveries[address].start()
            self._is_closed.wait(DELIVERY_INTERVAL_S)

    def _read_certificate_expiry(self) -> None:
        """Nothing else would reveal an expired certificate until a node needs the key."""
        paths = (self._config.raft_cert_file, self._config.raft_client_cert_file)
        with suppress(OSError):
            chain_pems = [Path(path).read_bytes() for path in paths if path]
            self._certificate_expiry = earliest_expiry(b"\n".join(chain_pems))
            if self._config.raft_ca_file:
                ca_pem = Path(self._config.raft_ca_file).read_bytes()
                ca_expiries = [issuer_expiry(chain_pem, ca_pem) for chain_pem in chain_pems]
                self._ca_expiry = min(filter(None, ca_expiries), default=None)

    def _serve_recipient(self, address: str) -> None:
        cause = self._deliver(address)
        recipients = self._list_recipients()
        has_key = cause == ListenerKind.NODE_WITH_KEY.value
        if address not in recipients.addresses:
            # Anything may run at a seed that has never been a member, so only a second restore there is reported.
            is_related = has_key and recipients.origin_tag and fetch_origin_tag(address) == recipients.origin_tag
            self._other_key_counts[address] = self._other_key_counts[address] + 1 if is_related else 0
            is_suspect = self._other_key_counts[address] > ATTEMPTS_BEFORE_OTHER_KEY_WARNING
            cause = _OTHER_KEY_CAUSE if is_suspect else ""
        elif has_key:
            cause = ""

        # A single attempt can fail harmlessly, because a starting node closes and reopens its port.
        is_persistent = cause and cause == self._last_cause_by_address.get(address)
        self._last_cause_by_address[address] = cause
        failure = f"cannot deliver the cluster key to {address}: {cause}" if is_persistent else ""
        self._failure_by_address[address] = failure
        if failure:
            self._failure_log.log_once(logging.WARNING, failure, monotonic_ms())

    def _deliver(self, address: str) -> str:
        """Make one attempt. Returns the cause of a failure, unless the recipient is down."""
        try:
            if run_exchange(self._config, address, partial(self._offer_key, address)):
                log.info("delivered the cluster key to %s", address)
        except NotListening:
            pass
        except OtherProtocol as error:
            kind = identify_listener(self._config, address)
            return str(error) if kind is None else kind.value
        except ChannelFailed as error:
            return str(error)
        return ""

    def _offer_key(self, address: str, channel: PeerChannel) -> bool:
        """Return whether the recipient has accepted the key. Raises ChannelFailed if it waits for another key."""
        greeting = channel.receive(KeyWanted)
        recipients = self._list_recipients()
        if 0 != greeting.backup_id == recipients.backup_id:
            greeting = greeting._replace(cluster_id=0)
        elif address not in recipients.addresses:
            return False

        cluster_id = self._read_cluster_id()
        mismatch = describe_cluster_mismatch(
            self._config, greeting, self.keys, cluster_id, is_sender=True, is_local=channel.is_local
        )
        if mismatch:
            raise ChannelFailed(mismatch)
        channel.send(DeliverKey(greeting.ticket, self._key_file, cluster_id, recipients.backup_id))
        return channel.receive(TicketReply).accepted
