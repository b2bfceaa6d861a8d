"""Clients never observe an early expiry: a key exists for at least its TTL after the client sent the last acknowledged
grant or renewal, regardless of leader changes and clock faults.

Each client reads only its own TTL keys, one operation at a time, so its operations are totally ordered. A write with an
unknown outcome and a shorter TTL may have moved the deadline earlier. In that case, nothing is checked until the next
acknowledged grant.

A grant that repeats the key's value before the deadline must be acknowledged as a renewal. Any other result shows that
the key had expired, even though no client read it.

A plain put clears the TTL, as does a swap without a TTL. A swap with a TTL is a grant. After its TTL is cleared, a key
exists until it is deleted, unless a grant with an unknown outcome may still be applied. The workload never reuses a key
that it deleted.
"""

from tests.simulator.checks.facts import Ended, Violation
from tests.simulator.history import OK, REJECTED
from tests.simulator.schedule import MS

FOREVER = 1 << 62


class TtlNeverEarly:
    """Records the earliest permitted expiry of each key with a TTL, in virtual microseconds.

    The leader's clock measures the TTL, and may run fast by `drift_ppm`.
    """

    wants = (Ended,)

    def __init__(self, _view, drift_ppm=0):
        self._share = 1 - drift_ppm / 1_000_000
        self._until = {}
        self._ttl_ms = {}
        self._loose = set()
        """Keys with a grant of unknown outcome."""
        self._value = {}
        """The value of each key's last acknowledged grant."""
        self._unsure = set()
        """Keys that may have a different value, now or later."""
        self.seen_alive = 0
        self.seen_gone = 0
        self.seen_cleared = 0

    def take(self, fact):
        """A key may be absent only after its deadline."""
        operation = fact.operation
        if not operation.key.startswith("/ttl/") or operation.outcome == REJECTED:
            return
        if operation.kind == "delete":
            self._until.pop(operation.key, None)
        elif operation.kind == "get":
            if operation.outcome == OK:
                self._see(operation)
        elif operation.outcome != OK:
            self._not_known(operation)
        elif operation.kind == "compare_and_swap" and not operation.result[0]:
            self._check_refusal(operation)
        elif operation.ttl_ms is not None:
            if operation.kind == "put_with_ttl":
                self._check_renewal(operation)
            self._until[operation.key] = operation.invoked + round(operation.ttl_ms * MS * self._share)
            self._ttl_ms[operation.key] = operation.ttl_ms
            self._value[operation.key] = _written(operation)
        elif operation.kind in ("put", "compare_and_swap"):
            self._value.pop(operation.key, None)
            if operation.key not in self._loose:
                self._until[operation.key] = FOREVER

    def _not_known(self, write):
        """The write may have been applied, or may still be applied."""
        if write.ttl_ms is None or _written(write) != self._value.get(write.key):
            self._unsure.add(write.key)
        if write.ttl_ms is not None:
            self._loose.add(write.key)
            cleared = self._until.get(write.key) == FOREVER
            if cleared or write.ttl_ms < self._ttl_ms.get(write.key, 0):
                self._until.pop(write.key, None)

    def _check_refusal(self, swap):
        """A swap that expects the current value must succeed until the deadline."""
        until = self._until.get(swap.key, 0)
        if swap.key in self._unsure or self._value.get(swap.key) != swap.args[1]:
            return
        if swap.returned < until:
            raise Violation(f"swap failed {(until - swap.returned) / MS} ms before its deadline: {swap}")

    def _check_renewal(self, grant):
        until = self._until.get(grant.key, 0)
        if grant.key in self._unsure or self._value.get(grant.key) != grant.args[1] or grant.result[3]:
            return
        if grant.returned < until:
            raise Violation(f"recreated {(until - grant.returned) / MS} ms before its deadline: {grant}")

    def _see(self, read):
        gone = read.result[0] is None
        until = self._until.get(read.key, 0)
        self.seen_gone += gone
        self.seen_alive += not gone
        self.seen_cleared += until == FOREVER
        if gone and until == FOREVER:
            raise Violation(f"gone, though its TTL was cleared: {read}")
        if gone and read.returned < until:
            raise Violation(f"gone {(until - read.returned) / MS} ms before its deadline: {read}")


def _written(write):
    return bytes(write.args[2 if write.kind == "compare_and_swap" else 1])
