"""Delays the key generation of a restored node, so that the restores of one backup share a key (`node/siblings.py`).

A sibling that has a key delivers it. Among siblings without a key, the lowest address generates it. Each seed has its
own thread, so that a host that drops packets delays nothing. A seed that has a key cannot be queried without it, so
only its origin tag can show that it is no sibling (`transport/origin_tag.py`).

A node that has a key from an interrupted start waits too, because a sibling may have served with another key since.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress

from danube_raft.config import normalize_addresses
from danube_raft.node.handler import SeedPort
from danube_raft.node.key_delivery.listeners import ListenerKind
from danube_raft.node.transport.first_start import FirstStart
from danube_raft.wire.key_delivery import DeliveryMessage, KeyWanted

REPLY_WAIT_S = 2.0
"""How long a seed may take to show that it runs."""
DELIVERY_WAIT_S = 10.0
"""How long a seed may take to deliver its key. Its last attempt to connect may have to time out first."""
QUERY_INTERVAL_S = 0.25
POLL_INTERVAL_S = 0.02


def _is_preceded(own_greeting: KeyWanted, greeting: KeyWanted) -> bool:
    """Whether the other node is a sibling that generates the key before this node, and will deliver it here."""
    is_listed = not normalize_addresses(own_greeting.addresses).isdisjoint(
        normalize_addresses(greeting.extra_addresses)
    )
    return greeting.backup_id == own_greeting.backup_id and is_listed and greeting.addresses < own_greeting.addresses


def await_sibling_key(
    own_greeting: KeyWanted,
    fetch_greeting: Callable[[str], DeliveryMessage | str],
    read_last_failure_time: Callable[[], float],
    first_start: FirstStart,
    is_closed: threading.Event,
) -> None:
    """Return when no sibling is expected to deliver a key, or `is_closed` is set.

    `fetch_greeting` returns the greeting at an address, or the reason why there is none. `read_last_failure_time`
    returns the monotonic time at which a TLS connection to this node has last failed, or 0.
    """
    started_at = time.monotonic()
    deadlines = dict.fromkeys(own_greeting.extra_addresses, 0.0)

    def watch_seed(address: str) -> None:
        while not is_closed.is_set():
            response = fetch_greeting(address)
            if isinstance(response, KeyWanted) and _is_preceded(own_greeting, response):
                deadlines[address] = time.monotonic() + DELIVERY_WAIT_S
            elif isinstance(response, KeyWanted) and response.backup_id != own_greeting.backup_id:
                first_start.rule_out(address)
            elif response == ListenerKind.NODE_WITH_KEY.value:
                # Its origin tag is no proof, so the wait ends unless a certificate seems to prevent its delivery.
                deadline = max(started_at, read_last_failure_time()) + DELIVERY_WAIT_S
                deadlines[address] = max(deadlines[address], deadline)
            is_closed.wait(QUERY_INTERVAL_S)

    def may_deliver(address: str) -> bool:
        now = time.monotonic()
        state = first_start.read_seed_port(address)
        if state is SeedPort.UNRELATED:
            return False
        may_reply = state is SeedPort.STARTING or (state is SeedPort.UNKNOWN and now < started_at + REPLY_WAIT_S)
        return may_reply or now < deadlines[address]

    for address in deadlines:
        with suppress(RuntimeError):
            threading.Thread(target=watch_seed, args=(address,), daemon=True).start()
    while not is_closed.is_set() and any(map(may_deliver, deadlines)):
        is_closed.wait(POLL_INTERVAL_S)
