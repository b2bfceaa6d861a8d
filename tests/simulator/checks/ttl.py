"""Clients never observe an early expiry: a key exists for at least its TTL after the client sent the last acknowledged
grant or renewal, regardless of leader changes and clock faults.

Each client reads only its own TTL keys, one operation at a time, so its operations are totally ordered. A write with an
unknown outcome and a shorter TTL may have moved the deadline earlier. In that case, nothing is checked until the next
acknowledged grant.

A grant that repeats the key's value before the deadline must be acknowledged as a renewal. Any other result shows that
the key had expired, even though no client read it.

An applied put clears the TTL, as does a swap without one. A swap with a TTL is a grant. After its TTL is cleared, a key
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
        self._clock_drift_factor = 1 - drift_ppm / 1_000_000
        self._earliest_expiry_by_key = {}
        self._ttl_ms = {}
        self._keys_with_uncertain_ttl_write = set()
        """Keys with a grant of unknown outcome."""
        self._last_ttl_value_by_key = {}
        """The value of each key's last acknowledged grant."""
        self._keys_with_unknown_value = set()
        """Keys that may have a different value, now or later."""
        self.unexpired_key_read_count = 0
        self.expired_read_count = 0
        self.cleared_ttl_read_count = 0

    def observe(self, fact):
        """A key may be absent only after its deadline."""
        operation = fact.operation
        if not operation.key.startswith("/ttl/") or operation.outcome == REJECTED:
            return
        if operation.kind == "delete":
            self._earliest_expiry_by_key.pop(operation.key, None)
        elif operation.kind == "get":
            if operation.outcome == OK:
                self._check_read(operation)
        elif operation.outcome != OK:
            self._record_indeterminate_write(operation)
        elif operation.kind == "compare_and_swap" and not operation.result[0]:
            self._check_failed_compare_and_swap(operation)
        elif operation.ttl_ms is not None:
            if operation.kind == "put_with_ttl":
                self._check_renewal(operation)
            self._earliest_expiry_by_key[operation.key] = operation.invoked_at + round(
                operation.ttl_ms * MS * self._clock_drift_factor
            )
            self._ttl_ms[operation.key] = operation.ttl_ms
            self._last_ttl_value_by_key[operation.key] = _written_value(operation)
        elif operation.kind in ("put", "compare_and_swap"):
            self._last_ttl_value_by_key.pop(operation.key, None)
            if operation.key not in self._keys_with_uncertain_ttl_write:
                self._earliest_expiry_by_key[operation.key] = FOREVER

    def _record_indeterminate_write(self, write):
        """The write may have been applied, or may still be applied."""
        if write.ttl_ms is None or _written_value(write) != self._last_ttl_value_by_key.get(write.key):
            self._keys_with_unknown_value.add(write.key)
        if write.ttl_ms is not None:
            self._keys_with_uncertain_ttl_write.add(write.key)
            was_ttl_cleared = self._earliest_expiry_by_key.get(write.key) == FOREVER
            if was_ttl_cleared or write.ttl_ms < self._ttl_ms.get(write.key, 0):
                self._earliest_expiry_by_key.pop(write.key, None)

    def _check_failed_compare_and_swap(self, cas_operation):
        """A swap that expects the current value must succeed until the deadline."""
        deadline = self._earliest_expiry_by_key.get(cas_operation.key, 0)
        if (
            cas_operation.key in self._keys_with_unknown_value
            or self._last_ttl_value_by_key.get(cas_operation.key) != cas_operation.args[1]
        ):
            return
        if cas_operation.returned_at < deadline:
            raise Violation(
                f"swap failed {(deadline - cas_operation.returned_at) / MS} ms before its deadline: {cas_operation}"
            )

    def _check_renewal(self, ttl_put):
        deadline = self._earliest_expiry_by_key.get(ttl_put.key, 0)
        if (
            ttl_put.key in self._keys_with_unknown_value
            or self._last_ttl_value_by_key.get(ttl_put.key) != ttl_put.args[1]
            or ttl_put.result[3]
        ):
            return
        if ttl_put.returned_at < deadline:
            raise Violation(f"recreated {(deadline - ttl_put.returned_at) / MS} ms before its deadline: {ttl_put}")

    def _check_read(self, read):
        is_key_absent = read.result[0] is None
        deadline = self._earliest_expiry_by_key.get(read.key, 0)
        self.expired_read_count += is_key_absent
        self.unexpired_key_read_count += not is_key_absent
        self.cleared_ttl_read_count += deadline == FOREVER
        if is_key_absent and deadline == FOREVER:
            raise Violation(f"a key expired although its TTL was cleared: {read}")
        if is_key_absent and read.returned_at < deadline:
            raise Violation(f"a key expired {(deadline - read.returned_at) / MS} ms before its deadline: {read}")


def _written_value(write):
    return bytes(write.args[2 if write.kind == "compare_and_swap" else 1])
