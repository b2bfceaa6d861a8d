"""The cases of `scripts/bench spike`, and the constants that its two kinds of run share."""

from __future__ import annotations

import random
from typing import NamedTuple

SPIKE_S = 15
LIGHT_PUTS_PER_S, MAX_NORMAL_LATENCY_S = 5, 1.5


class Kind(NamedTuple):
    """A kind of load on the etcd port. A number other than 0 replaces the case's own."""

    calls: str = "put"
    value_bytes: int = 100
    timeout_s: float = 5
    client_count: int = 0
    millicores: int = 0
    has_one_endpoint: bool = False
    is_secure: bool = False
    uses_grpcio: bool = False
    uses_gateway: bool = False


PUTS = "puts"
KINDS = {
    PUTS: Kind(),
    "txns": Kind("txn"),
    "gets": Kind("get"),
    "mix": Kind("mix"),
    "txns-4k": Kind("txn", value_bytes=4 << 10),
    "puts-32k": Kind(value_bytes=32 << 10),
    "one-connection": Kind(client_count=1, has_one_endpoint=True),
    "many-connections": Kind(client_count=100),
    "tls-tokens": Kind(is_secure=True),
    "no-deadline": Kind(timeout_s=0),
    "grpcio": Kind(uses_grpcio=True, millicores=50),
    "gateway": Kind(uses_gateway=True),
}


class Spike(NamedTuple):
    """One case. Each client holds a lease of 10 s, and each node has a quota of `millicores`."""

    client_count: int = 6
    millicores: int = 100
    factor: float = 2.0
    kind_name: str = PUTS
    duration_s: float = SPIKE_S

    @property
    def kind(self) -> Kind:
        """The kind of load."""
        return KINDS[self.kind_name]

    @property
    def name(self) -> str:
        """The case in a table."""
        size = f"{self.client_count} clients, {self.millicores} millicores, {self.factor:g} times"
        return size if self.kind_name == PUTS else f"{self.kind_name}, {size}"

    def with_kind(self, name: str) -> Spike:
        """This case with another kind of load."""
        kind = KINDS[name]
        return self._replace(
            kind_name=name,
            client_count=kind.client_count or self.client_count,
            millicores=kind.millicores or self.millicores,
        )


def draw_spike(seed: int) -> Spike:
    rng = random.Random(f"spike:{seed}")
    return Spike(rng.randint(2, 30), rng.randint(80, 150), round(rng.uniform(2, 5), 1))
