"""The items that a bulk call has taken from its input and not yet reported. No I/O.

    input ──> open batch ──> full batches ──> pipeline ──> callback returns ──> removed

- An item is encoded when it arrives, so the application may then modify or reuse its objects.
- An item enters `items` before any other code runs, and leaves only after it has been reported. Wherever an exception
  ends the call, `build_incomplete_error` therefore accounts for every item that no callback has handled.
- If the input raises an `Exception`, the items before it are still processed, as in a plain loop. Any other exception,
  such as `KeyboardInterrupt`, stops the call before the next batch.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice, zip_longest
from typing import Any, Self

from danube_raft.client.core import pipeline
from danube_raft.client.core.pipeline import Job
from danube_raft.errors import DanubeRaftError, Incomplete, Uncertain

INTERRUPTED_MESSAGE = "the call was interrupted while the write was in flight; it may have been applied"


class BulkBacklog:
    """The unreported items of one bulk call, split into batches. `prepare` encodes the request of a job."""

    def __init__(self, prepare: Callable[[Job], None]) -> None:
        self.items: deque[Any] = deque()
        """The unreported items, in input order."""
        self.reported_count = 0
        """The number of removed items, which is the input index of `items[0]`."""
        self.success_count = 0
        """The number of reported items whose result is true."""
        self.failures: dict[int, tuple[Any, DanubeRaftError]] = {}
        """By input index: the failed items for which the call has no callback."""
        self.is_input_exhausted = False
        """Whether the input is exhausted or has raised `input_error`."""
        self.input_error: BaseException | None = None

        self._prepare_job = prepare
        self._jobs: deque[Job] = deque()
        """The job of each item. The last item has none if an exception interrupted its encoding."""
        self._full_batches: deque[list[Job]] = deque()
        self._open_batch: list[Job] = []
        self._current_batch_keys: set[bytes] = set()
        self._current_batch_bytes = 0

    @property
    def needs_items(self) -> bool:
        """Whether the input may have more items, and no batch is full."""
        return not self._full_batches and not self.is_input_exhausted

    def read(self, items: Iterator[Any], limit: int) -> None:
        """Take up to `limit` items, until a batch is full or the input ends."""
        target_item_count = len(self.items) + limit
        try:
            for item in islice(items, limit):
                # Python runs signal handlers only at a call or a loop, so none runs before the item is stored.
                self.items.append(item)
                if self.add_job(item):
                    return
        except Exception as error:  # noqa: BLE001 -- `pop_batch` raises it
            self.end_input(error)
        if len(self.items) < target_item_count:
            self.is_input_exhausted = True

    def add_job(self, item: Any) -> bool:
        """Encode the item that was just appended to `items`. Returns whether a batch is full."""
        job = Job(item, self._prepare_job)
        self._jobs.append(job)
        if job.key is not None:
            if job.key in self._current_batch_keys:
                self._seal_current_batch()
            self._current_batch_keys.add(job.key)
        self._open_batch.append(job)
        self._current_batch_bytes += job.size
        if len(self._open_batch) >= pipeline.MAX_BATCH_ITEMS or self._current_batch_bytes >= pipeline.MAX_BATCH_BYTES:
            self._seal_current_batch()
        return bool(self._full_batches)

    def end_input(self, error: BaseException | None) -> None:
        """Record that the input is exhausted, or that it has raised an exception."""
        self.input_error = error
        self.is_input_exhausted = True

    def pop_batch(self) -> list[Job]:
        """Return the oldest batch, even if it is not full.

        After the last batch, return no jobs or raise `input_error`.
        """
        if not self._full_batches:
            self._seal_current_batch()
        batch = self._full_batches.popleft()
        error = self.input_error
        can_defer_error = bool(batch) and isinstance(error, Exception)
        if error is not None and not can_defer_error:
            raise error
        return batch

    def remove_oldest_item(self) -> None:
        """Remove the oldest item, which has been reported."""
        # These statements contain no call, so a signal handler cannot separate them.
        del self.items[0], self._jobs[0]
        self.reported_count += 1

    def build_incomplete_error(self, cause: BaseException) -> Incomplete:
        """Return the outcome of every unreported item, after `cause` has stopped the call."""
        failures = dict(self.failures)
        results = []
        unsent_items = []
        for index, (item, job) in enumerate(zip_longest(self.items, self._jobs), self.reported_count):
            if job is None or not job.has_started:
                unsent_items.append(item)
            elif job.has_succeeded:
                results.append((index, item, job.result))
            else:
                failures[index] = (item, job.error or Uncertain(INTERRUPTED_MESSAGE))

        attempted_count = self.reported_count + len(self.items) - len(unsent_items)
        noun = "item" if attempted_count == 1 else "items"
        message = f"the bulk write stopped after {attempted_count} {noun}"
        if failures:
            message += f", of which {len(failures)} failed (the first at index {min(failures)})"
        cause_text = cause.message if isinstance(cause, DanubeRaftError) else repr(cause)

        error = Incomplete(f"{message}: {cause_text}")
        error.attempted = attempted_count
        error.results = results
        error.unsent = unsent_items
        error.failures = [(index, *failure) for index, failure in failures.items()]
        error.__cause__ = cause
        return error

    def _seal_current_batch(self) -> None:
        # In this order, an interrupt can leave a batch unsent, but cannot cause it to be sent twice.
        batch = self._open_batch
        self._open_batch = []
        self._current_batch_keys = set()
        self._current_batch_bytes = 0
        self._full_batches.append(batch)


class IncompleteReporter:
    """Surrounds a bulk write, and passes its backlog to `on_incomplete` if any exception ends the write.

    The exception itself propagates, because `asyncio.timeout`, task groups and Ctrl-C depend on its type.
    """

    def __init__(self, backlog: BulkBacklog, on_incomplete: Callable[[Incomplete], object] | None) -> None:
        self.callback_result: object = None
        """The result of `on_incomplete`. If it is a coroutine, the caller must run it."""
        self._backlog = backlog
        self._on_incomplete = on_incomplete
        self._incomplete_error: Incomplete | None = None
        """The error from `build_error`. A callback may raise the `Incomplete` of another call."""

    def build_error(self, cause: DanubeRaftError) -> DanubeRaftError:
        """Return the error to raise after a failed item or an outage: `cause` itself if no item was attempted."""
        if not self._backlog.reported_count:
            return cause
        self._incomplete_error = self._backlog.build_incomplete_error(cause)
        return self._incomplete_error

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _exc_type: object, error: BaseException | None, _traceback: object) -> None:
        if error is None:
            return
        incomplete_error = self._incomplete_error
        if incomplete_error is None or incomplete_error is not error:
            incomplete_error = self._backlog.build_incomplete_error(error)

        if self._on_incomplete is not None:
            self.callback_result = self._on_incomplete(incomplete_error)
        elif error is not incomplete_error and (incomplete_error.failures or incomplete_error.unsent):
            # Some exceptions, such as frozen dataclasses, reject notes.
            with suppress(AttributeError):
                error.add_note(
                    f"the bulk write left items unwritten ({len(incomplete_error.unsent)} not sent, "
                    f"{len(incomplete_error.failures)} failed or uncertain); pass on_incomplete to receive them"
                )
