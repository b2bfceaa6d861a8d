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

from tests.simulator.checks.facts import OperationCompleted, Violation
from tests.simulator.history import OK, REJECTED
from tests.simulator.schedule import MS

FOREVER = 1 << 62


class TtlNeverEarly:
    """Records the earliest permitted expiry of each key with a TTL, in virtual microseconds.

    The leader's clock measures the TTL, and may run fast by `drift_ppm`.
    """

    fact_types = (OperationCompleted,)

    def __init__(self, _view, drift_ppm=0):
        self._drift_factor = 1 - drift_ppm / 1_000_000
        self._deadlines = {}
        self._ttl_ms = {}
        self._keys_with_indeterminate_grant = set()
        """Keys with a grant of unknown outcome."""
        self._granted_values = {}
        """The value of each key's last acknowledged grant."""
        self._keys_with_unknown_value = set()
        """Keys that may have a different value, now or later."""
        self.live_read_count = 0
        self.expired_read_count = 0
        self.cleared_ttl_read_count = 0

    def observe(self, fact):
        """A key may be absent only after its deadline."""
        operation = fact.operation
        if not operation.key.startswith("/ttl/") or operation.outcome == REJECTED:
            return
        if operation.kind == "delete":
            self._deadlines.pop(operation.key, None)
        elif operation.kind == "get":
            if operation.outcome == OK:
                self._check_read(operation)
        elif operation.outcome != OK:
            self._record_indeterminate_write(operation)
        elif operation.kind == "compare_and_swap" and not operation.result[0]:
            self._check_failed_swap(operation)
        elif operation.ttl_ms is not None:
            if operation.kind == "put_with_ttl":
                self._check_renewal(operation)
            self._deadlines[operation.key] = operation.invoked_at + round(operation.ttl_ms * MS * self._drift_factor)
            self._ttl_ms[operation.key] = operation.ttl_ms
            self._granted_values[operation.key] = _written_value(operation)
        elif operation.kind in ("put", "compare_and_swap"):
            self._granted_values.pop(operation.key, None)
            if operation.key not in self._keys_with_indeterminate_grant:
                self._deadlines[operation.key] = FOREVER

    def _record_indeterminate_write(self, write):
        """The write may have been applied, or may still be applied."""
        if write.ttl_ms is None or _written_value(write) != self._granted_values.get(write.key):
            self._keys_with_unknown_value.add(write.key)
        if write.ttl_ms is not None:
            self._keys_with_indeterminate_grant.add(write.key)
            was_ttl_cleared = self._deadlines.get(write.key) == FOREVER
            if was_ttl_cleared or write.ttl_ms < self._ttl_ms.get(write.key, 0):
                self._deadlines.pop(write.key, None)

    def _check_failed_swap(self, swap):
        """A swap that expects the current value must succeed until the deadline."""
        deadline = self._deadlines.get(swap.key, 0)
        if swap.key in self._keys_with_unknown_value or self._granted_values.get(swap.key) != swap.args[1]:
            return
        if swap.returned_at < deadline:
            raise Violation(f"swap failed {(deadline - swap.returned_at) / MS} ms before its deadline: {swap}")

    def _check_renewal(self, grant):
        deadline = self._deadlines.get(grant.key, 0)
        if (
            grant.key in self._keys_with_unknown_value
            or self._granted_values.get(grant.key) != grant.args[1]
            or grant.result[3]
        ):
            return
        if grant.returned_at < deadline:
            raise Violation(f"recreated {(deadline - grant.returned_at) / MS} ms before its deadline: {grant}")

    def _check_read(self, read):
        is_absent = read.result[0] is None
        deadline = self._deadlines.get(read.key, 0)
        self.expired_read_count += is_absent
        self.live_read_count += not is_absent
        self.cleared_ttl_read_count += deadline == FOREVER
        if is_absent and deadline == FOREVER:
            raise Violation(f"a key expired although its TTL was cleared: {read}")
        if is_absent and read.returned_at < deadline:
            raise Violation(f"a key expired {(deadline - read.returned_at) / MS} ms before its deadline: {read}")


def _written_value(write):
    return bytes(write.args[2 if write.kind == "compare_and_swap" else 1])
