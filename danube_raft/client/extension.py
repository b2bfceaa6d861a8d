"""Detects a transaction that is run although steps that were added to it have been dropped.

A transaction is immutable, so `txn.then(step)` loses the step unless its result, the *extension*, is kept. Each
transaction has a tracker, which refers to the tracker of its base. A tracker is therefore freed once its transaction
and all further extensions are gone. If none of them has run, it reports that to its base, which then rejects every run.

Later extensions of that base lack the same steps, so they inherit the report, unless the base is known to be shared,
because it or an extension has run.

No report depends on timing:

- An extension that still exists is not reported, because it may run later.
- An extension that another thread has built is not reported. Its base is shared, and may be running at that moment.
- An extension that only the cycle collector frees is not reported, because the collector frees the weak reference too.
"""

from __future__ import annotations

from functools import partial
from threading import local
from weakref import ref

_THREAD_LOCAL = local()
"""Its `__dict__` identifies a thread. Thread IDs are reused, and `current_thread` registers foreign threads forever."""


class ExtensionTracker:
    """Records whether an extension of one transaction was dropped."""

    __slots__ = ("__weakref__", "base", "drop_report", "drop_reporter", "is_used", "thread")

    def __init__(self, base: ExtensionTracker | None) -> None:
        self.base = base
        self.is_used = False
        self.thread = _THREAD_LOCAL.__dict__
        self.drop_report: ref[ExtensionTracker] | None = None
        """The dead reference to a dropped extension's tracker."""
        self.drop_reporter: ref[ExtensionTracker] | None = None
        """Reports to the base when this tracker is freed."""
        if base is not None and base.thread is self.thread:
            if not base.is_used:
                self.drop_report = base.drop_report
            # Not `__del__`, which is Python code in which an interrupt would be lost.
            self.drop_reporter = ref(self, partial(setattr, base, "drop_report"))

    def mark_used(self) -> None:
        """Prevent a report about this transaction, and about those that it extends."""
        tracker: ExtensionTracker | None = self
        while tracker is not None:
            tracker.is_used = True
            tracker.drop_reporter = None
            tracker = tracker.base

    def start_run(self) -> None:
        """Note that the transaction is run. Raises TypeError if an extension of it was dropped."""
        self.mark_used()
        if self.drop_report is not None:
            raise TypeError(
                "cannot run the transaction, because a result of its then() or otherwise() was dropped, and those "
                "steps would be lost: write txn = txn.then(step). If that was intended, build it again with when()"
            )
