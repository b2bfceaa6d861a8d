"""Delays the key generation of a restored node, so that the restores of one backup share a key (`node/siblings.py`).

A sibling that has a key delivers it. Among siblings without a key, the lowest address generates it. Each seed has its
own thread, so that a host that drops packets delays nothing. A seed that has a key cannot be queried without it, so
only its origin tag can show that it is no sibling (`transport/origin_tag.py`).

A node never generates a second key beside a restore of the same cluster, because the two could not even see each other.
A node that has a key from an interrupted start waits too, because a sibling may have served with another key since.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress

from danube_raft.config import normalize_addresses
from danube_raft.node.handler import SeedPort
from danube_raft.node.siblings import SERVE_ANYWAY_HINT
from danube_raft.node.transport.first_start import FirstStart
from danube_raft.wire.key_delivery import DeliveryMessage, KeyWanted

REPLY_WAIT_S = 2.0
"""How long a seed may take to show that it runs."""
QUERY_INTERVAL_S = 0.25
POLL_INTERVAL_S = 0.02


def _describe_greeting(own_greeting: KeyWanted, address: str, greeting: KeyWanted) -> str:
    """Return why this node waits for the seed that has sent this greeting; empty if it does not."""
    is_listed = not normalize_addresses(own_greeting.addresses).isdisjoint(
        normalize_addresses(greeting.extra_addresses)
    )
    if not (is_listed and greeting.backup_id):
        return ""
    if greeting.backup_id != own_greeting.backup_id:
        return f"the seed node {address} was restored from another backup. {SERVE_ANYWAY_HINT}"
    if greeting.addresses < own_greeting.addresses:
        return f"the seed node {address} has the same backup, and is to generate the key. {SERVE_ANYWAY_HINT}"
    return ""


def await_sibling_key(
    own_greeting: KeyWanted,
    fetch_greeting: Callable[[str], DeliveryMessage | str],
    on_wait: Callable[[str], None],
    first_start: FirstStart,
    is_closed: threading.Event,
) -> None:
    """Return when no seed keeps this node from generating a key, or `is_closed` is set.

    `fetch_greeting` returns the greeting at an address, or the reason why there is none. `on_wait` receives the cause.
    """
    started_at = time.monotonic()
    cause_by_address: dict[str, str] = {}

    def watch_seed(address: str) -> None:
        while not is_closed.is_set():
            response = fetch_greeting(address)
            if isinstance(response, KeyWanted):
                cause_by_address[address] = _describe_greeting(own_greeting, address, response)
                if not response.backup_id:
                    first_start.rule_out(address)
            is_closed.wait(QUERY_INTERVAL_S)

    def describe_wait(address: str) -> str:
        state = first_start.read_seed_port(address)
        is_early = time.monotonic() < started_at + REPLY_WAIT_S
        if state is SeedPort.UNRELATED:
            return ""
        if state is SeedPort.RELATED and not is_early:
            return (
                f"the seed node {address} seems to serve a restore of the same cluster, but has not delivered its key. "
                f"Check that it has the same backup, lists this node, and accepts its certificate. {SERVE_ANYWAY_HINT}"
            )
        if cause := cause_by_address.get(address):
            return cause
        may_reply = state in (SeedPort.STARTING, SeedPort.RELATED) or (state is SeedPort.UNKNOWN and is_early)
        return "a seed node may have been restored from the same backup" if may_reply else ""

    for address in own_greeting.extra_addresses:
        with suppress(RuntimeError):
            threading.Thread(target=watch_seed, args=(address,), daemon=True).start()
    while not is_closed.is_set() and (
        cause := next(filter(None, map(describe_wait, own_greeting.extra_addresses)), "")
    ):
        on_wait(cause)
        is_closed.wait(POLL_INTERVAL_S)
