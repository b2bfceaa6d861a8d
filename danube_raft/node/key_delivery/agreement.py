"""The rules by which the nodes of an address list obtain one cluster key. This module does no I/O.

Invariant: at any time, all nodes of the list that have a key have the same key.

A node without a key issues a random *ticket*. It accepts a request only with its current ticket. A restart voids the
ticket, and so does a confirmation. The node at the lowest address generates a key after two passes over all nodes:

    pass 1: collect the tickets      T      pass 2: ConfirmNoKey(ticket)      generate, if the own ticket is still valid

A confirmed ticket shows that the node had no key between the two passes, so no node had a key at the instant T. An
older key can then exist only in a delivery that is in flight from a node that has since lost its disk. That delivery
quotes a ticket from before T, which pass 2 has voided. One pass would not be enough, because a key can move to a node
that has responded, from a node that loses its disk before it responds.

A node that is down, or that has a key, issues no ticket and thereby prevents a new key.

The exception is a restore of etcd's snapshot, which needs only a majority. The lowest address of that majority
generates the key once the same nodes have issued no ticket for several attempts, in which a holder would deliver its
key. A partitioned holder then has another key. It cannot bootstrap, and discards that key when it restarts.

A member with several peer URLs may respond at any of them. A URL may lead to another node, as `localhost` does, so
among such members one ticket never counts for two addresses.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable
from typing import TypeAlias

from danube_raft.config import is_same_address, normalize_address, normalize_addresses
from danube_raft.config.peer_urls import MemberUrls, list_dial_addresses
from danube_raft.wire.credentials import KEY_BYTES, ClusterKey, parse_keys
from danube_raft.wire.key_delivery import ConfirmNoKey, DeliverKey, DeliveryMessage, KeyWanted, TicketReply

TICKET_BYTES = 16
ATTEMPTS_BEFORE_SKIPPING_NODES = 8

GenerationAttempt: TypeAlias = Generator[tuple[str, ConfirmNoKey | None], DeliveryMessage | str, str]
"""Yields an address and a request, or None to fetch the greeting. It is resumed with the response, or with the reason
why there is none. It returns the reason why it generated no key."""


class KeyAgreement:
    """The state of a node without a key, from the start of its process until `keys` is set."""

    def __init__(
        self,
        own_address: str,
        addresses: Iterable[str],
        may_generate: bool,
        random_bytes: Callable[[int], bytes],
        member_urls: MemberUrls = (),
        cluster_id: int = 0,
        seeds: Iterable[str] = (),
        optional_node_count: int = 0,
        backup_id: int = 0,
    ) -> None:
        self.keys: tuple[ClusterKey, ...] = ()
        self._own_address = own_address
        self._random_bytes = random_bytes
        self._optional_node_count = optional_node_count
        self._absent_addresses: set[str] = set()
        self._unchanged_attempt_count = 0
        self._member_urls = [urls for urls in member_urls if len(urls) > 1]

        addresses = tuple(sorted({*addresses}))
        other_addresses = (address for address in (*addresses, *seeds) if not is_same_address(address, own_address))
        dial_addresses = {each for address in other_addresses for each in list_dial_addresses(address, member_urls)}
        extra_addresses = tuple(sorted(dial_addresses.difference(addresses)))
        ticket = random_bytes(TICKET_BYTES)
        self.greeting = KeyWanted(ticket, addresses, may_generate, cluster_id, extra_addresses, backup_id)

    def handle_request(self, request: ConfirmNoKey | DeliverKey) -> TicketReply:
        """Serve a request of a verified node. Raises ConfigInvalid if a delivered key is malformed."""
        if not self._is_valid(request.ticket):
            return TicketReply(False)
        if isinstance(request, DeliverKey):
            self.keys = parse_keys(request.key_file, ClusterKey, "the delivered text")
        else:
            self.greeting = self.greeting._replace(ticket=self._random_bytes(TICKET_BYTES))
        return TicketReply(True)

    def attempt_generation(self) -> GenerationAttempt:
        """Generate the key if this node is responsible and no node has a key.

        Every node makes the first pass, so that each can report what is wrong with the others.
        """
        own_greeting = self.greeting
        tickets: dict[str, bytes] = {}
        dialed_addresses: dict[str, str] = {}
        addresses_by_obstacle: dict[str, list[str]] = {}
        lowest_address = own_greeting.addresses[0]
        for address in own_greeting.addresses:
            greeting: DeliveryMessage | str = own_greeting
            if not is_same_address(address, self._own_address):
                known_tickets = (own_greeting.ticket, *tickets.values())
                dialed_addresses[address], greeting = yield from self._fetch_greeting(address, known_tickets)
            if not isinstance(greeting, KeyWanted):
                addresses_by_obstacle.setdefault(str(greeting), []).append(address)
            elif obstacle := self._describe_disagreement(greeting):
                addresses_by_obstacle.setdefault(obstacle, []).append(address)
            else:
                tickets[address] = greeting.ticket
                # The spelling affects the order, and each node may have its own.
                lowest_address = min((lowest_address, *greeting.addresses))

        obstacles = [f"{', '.join(addresses)}: {obstacle}" for obstacle, addresses in addresses_by_obstacle.items()]
        if not own_greeting.may_generate:
            return "; ".join(["this node joins an existing cluster, which must have added its address", *obstacles])
        if self._should_skip(set(own_greeting.addresses) - tickets.keys()):
            lowest_address = min(tickets)
        elif obstacles:
            return "; ".join(obstacles)

        # The list may contain this node under another name than the advertised one, so the ticket identifies it.
        own_addresses = normalize_addresses(address for address in tickets if tickets[address] == own_greeting.ticket)
        if normalize_address(lowest_address) not in own_addresses:
            return f"{lowest_address} has the lowest address and generates the key"

        address_by_ticket = {ticket: address for address, ticket in tickets.items()}
        for ticket, address in address_by_ticket.items():
            if ticket == own_greeting.ticket:
                continue
            reply = yield dialed_addresses[address], ConfirmNoKey(ticket)
            if reply != TicketReply(accepted=True):
                return f"{address} has not confirmed that it has no key"

        if self._is_valid(own_greeting.ticket):
            # No secret key is known for this admin key. `danube-raft key admin` replaces it if necessary.
            self.keys = (ClusterKey(self._random_bytes(KEY_BYTES), self._random_bytes(KEY_BYTES)),)
        return ""

    def _should_skip(self, absent_addresses: set[str]) -> bool:
        """Count an attempt in which these nodes have issued no ticket, and return whether to go on without them."""
        if absent_addresses != self._absent_addresses:
            self._absent_addresses = absent_addresses
            self._unchanged_attempt_count = 0
        self._unchanged_attempt_count += 1
        is_minority = 0 < len(absent_addresses) <= self._optional_node_count
        return is_minority and self._unchanged_attempt_count > ATTEMPTS_BEFORE_SKIPPING_NODES

    def _fetch_greeting(
        self, address: str, known_tickets: Collection[bytes]
    ) -> Generator[tuple[str, None], DeliveryMessage | str, tuple[str, KeyWanted | str]]:
        """Return the address at which the node has responded and its greeting, or else why it has not responded."""
        causes = []
        for dial_address in list_dial_addresses(address, self._member_urls):
            response = yield dial_address, None
            if isinstance(response, KeyWanted):
                if not (self._member_urls and response.ticket in known_tickets):
                    return dial_address, response
                response = "another member responds there"
            causes.append(str(response) if dial_address == address else f"at {dial_address}: {response}")
        return address, ", and ".join(causes)

    def _is_valid(self, ticket: bytes) -> bool:
        return not self.keys and ticket == self.greeting.ticket

    def _describe_disagreement(self, greeting: KeyWanted) -> str:
        if not self.greeting.may_generate:
            return ""
        if not greeting.may_generate:
            return "it waits for the key of an existing cluster"
        if normalize_addresses(greeting.addresses) != normalize_addresses(self.greeting.addresses):
            return f"it lists the nodes {','.join(greeting.addresses)}, not {','.join(self.greeting.addresses)}"
        return ""
