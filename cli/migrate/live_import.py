"""`danube-raft import --from-etcd`: copies a running etcd, and with `--follow` also its later changes.

Clients keep writing while the keys are listed, so the pages show different revisions. A watch starts before the first
page, and its changes are applied in order after the last page. A compaction therefore affects the import only if the
watch is interrupted or falls behind. All keys are then read again. No watch shows users and roles, so they are copied
after the keys, and again when `--follow` stops.

The import reports success only after it has verified that no copied key or lease has changed in this cluster.
"""

from __future__ import annotations

import signal
import socket
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from threading import Condition, Thread
from typing import TYPE_CHECKING, Any

from danube_raft.errors import Compacted, DanubeRaftError, NoConnection, NoLeader, Overloaded, Timeout, Uncertain

from ..output import Format, print_line, show_json, warn
from ..progress import ProgressBar
from .etcd_client import is_token_error
from .etcd_copy import KeyCopy
from .etcd_server import COMPACTED, UNAVAILABLE, EtcdRequestError
from .etcd_source import EtcdSource, total_bytes
from .lease_copy import LeaseCopy
from .user_copy import UserCopy

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore

    from ..copying.revision_order import KeyChange
    from ..options import Settings

POLL_INTERVAL_S = 1.0
"""Interval between two checks of etcd's revision."""
LEASE_SYNC_INTERVAL_S = 5.0
"""Interval between two listings of etcd's leases."""
REPORT_INTERVAL_S = 10.0
"""Interval between two status lines, as long as there are changes."""
STALL_TIMEOUT_S = 10.0
"""The watch is restarted if changes are missing and none arrives for this long."""
MAX_BUFFER_BYTES = 256 << 20
"""Changes that wait to be written. The watch is not read while the buffer is full."""
CHANGE_OVERHEAD_BYTES = 256
"""The overhead charged per buffered change, in addition to its key and value."""
MAX_COPY_ATTEMPTS = 5
"""Attempts to reach a complete copy before the import fails."""
_TRANSIENT_ERRORS = (Compacted, NoConnection, NoLeader, Overloaded, Timeout, Uncertain)
"""Errors of this cluster after which `--follow` continues."""


class WatchThread:
    """A thread that buffers the changes in etcd from a revision on."""

    def __init__(self, source: EtcdSource, from_revision: int) -> None:
        self._buffer: list[KeyChange] = []
        self._buffered_bytes = 0
        self._failure: EtcdRequestError | None = None
        self._state_changed = Condition()
        self._socket: socket.socket | None = None
        self._is_closed = False
        Thread(target=self._receive_events, args=(source, from_revision), daemon=True).start()

    def drain(self, timeout_s: float) -> list[KeyChange]:
        """Remove and return all buffered changes. The list is empty if none arrive in time.

        Raises EtcdRequestError after the last change of a failed watch.
        """
        with self._state_changed:
            self._state_changed.wait_for(lambda: self._buffer or self._failure, timeout_s)
            if self._failure and not self._buffer:
                raise self._failure
            changes = self._buffer
            self._buffer = []
            self._buffered_bytes = 0
            self._state_changed.notify_all()
        return changes

    def _receive_events(self, source: EtcdSource, from_revision: int) -> None:
        try:
            for changes in source.watch(from_revision, self._on_connect):
                with self._state_changed:
                    self._state_changed.wait_for(lambda: self._buffered_bytes < MAX_BUFFER_BYTES or self._is_closed)
                    if self._is_closed:
                        return
                    self._buffer += changes
                    self._buffered_bytes += total_bytes(changes) + CHANGE_OVERHEAD_BYTES * len(changes)
                    self._state_changed.notify_all()
        except EtcdRequestError as error:
            with self._state_changed:
                self._failure = error if error.code else EtcdRequestError(str(error), UNAVAILABLE)
                self._state_changed.notify_all()

    def _on_connect(self, sock: socket.socket) -> None:
        self._socket = sock
        if self._is_closed:
            self.close()

    def close(self) -> None:
        """Stop the thread, whether it waits for etcd or for the buffer. The thread closes its connection."""
        with self._state_changed:
            self._is_closed = True
            self._state_changed.notify_all()
        if self._socket is not None:
            with suppress(OSError):
                # The method of a TLS socket would also drop the state with which the thread is reading.
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)


class EtcdFollower:
    """Keeps a copy up to date with etcd."""

    def __init__(self, source: EtcdSource, key_copy: KeyCopy) -> None:
        self._source = source
        self._key_copy = key_copy
        self._watch: WatchThread | None = None
        self._needs_full_copy = True
        """Whether all keys have to be read before changes can be applied."""
        self._leases_synced_at = time.monotonic()

    def catch_up_and_verify(self) -> None:
        """Catch up, verify the copy, and renew its leases. Raises EtcdRequestError if repeated attempts fail."""
        key_copy = self._key_copy
        for attempts_left in reversed(range(MAX_COPY_ATTEMPTS)):
            try:
                self.catch_up(0)
                key_copy.leases.synchronize()
            except EtcdRequestError as error:
                is_transient = error.code in (COMPACTED, UNAVAILABLE) or is_token_error(error)
                if not attempts_left or not is_transient:
                    raise
                warn(f"{error}; retrying")
                continue

            is_intact = key_copy.is_intact()
            key_copy.leases.renew()
            if is_intact and not key_copy.leases.has_lease_expired_locally:
                return

            # Only lost leases cause a second copy. It would overwrite what clients have written here.
            if not attempts_left and key_copy.leases.has_lease_expired_locally:
                raise EtcdRequestError(
                    f"the copy is incomplete after {MAX_COPY_ATTEMPTS} attempts: copied leases expired in this cluster "
                    "before the import could renew them"
                )
            if not attempts_left:
                raise EtcdRequestError(
                    "the copy differs from etcd because another client changed copied keys in this cluster. "
                    "Those changes were kept; running the import again would overwrite them"
                )
            if key_copy.leases.has_lease_expired_locally:
                warn("copied leases expired in this cluster before the import could renew them; copying all keys again")

    def catch_up(self, min_duration_s: float) -> bool:
        """Apply all changes up to now, and keep applying changes for this long. Returns False if a lease was lost."""
        key_copy = self._key_copy
        try:
            if self._needs_full_copy or key_copy.leases.has_lease_expired_locally:
                self._needs_full_copy = True
                self.close()
                revision = self._source.revision()
                self._watch = WatchThread(self._source, revision + 1)
                key_copy.copy_all_keys(revision)
                self._needs_full_copy = False
            self._apply_changes(self._source.revision(), time.monotonic() + min_duration_s)
        except (EtcdRequestError, DanubeRaftError) as error:
            # A new watch delivers the changes again that were taken but not applied. A failed write may or may not be
            # applied.
            self.close()
            if not isinstance(error, EtcdRequestError) or error.code == COMPACTED:
                self._needs_full_copy = True
            raise
        return not key_copy.leases.has_lease_expired_locally

    def _apply_changes(self, target_revision: int, earliest_stop_time: float) -> None:
        key_copy = self._key_copy
        stall_deadline = time.monotonic() + STALL_TIMEOUT_S
        while key_copy.revision < target_revision or time.monotonic() < earliest_stop_time:
            self._watch = self._watch or WatchThread(self._source, key_copy.revision + 1)
            changes = self._watch.drain(POLL_INTERVAL_S)
            if changes:
                key_copy.apply(changes)
                key_copy.revision = max(key_copy.revision, changes[-1].mod_revision)
                stall_deadline = time.monotonic() + STALL_TIMEOUT_S
            elif key_copy.revision < target_revision and time.monotonic() > stall_deadline:
                raise EtcdRequestError(
                    f"the watch is stalled at revision {key_copy.revision} of {target_revision}", UNAVAILABLE
                )

        if time.monotonic() > self._leases_synced_at + LEASE_SYNC_INTERVAL_S:
            key_copy.leases.synchronize()
            self._leases_synced_at = time.monotonic()

    def close(self) -> None:
        """Close the watch."""
        if self._watch is not None:
            self._watch.close()
            self._watch = None


class ImportReport:
    """Prints the state of a copy, and each rejected key once."""

    def __init__(self, key_copy: KeyCopy, user_copy: UserCopy, output_format: Format) -> None:
        self._user_copy = user_copy
        self._printed_user_report: dict[str, Any] = {}
        self._key_copy = key_copy
        self._output_format = output_format
        self._printed_rejected_keys: set[str] = set()

    def show(self, state: str, advice: str = "", local_only_count: int = 0) -> None:
        """Print one status. `local_only_count` is the number of keys that are not from etcd."""
        key_copy = self._key_copy
        counts = {"revision": key_copy.revision, "keys": len(key_copy.keys), "leases": len(key_copy.leases.ttl_ms)}
        if self._output_format is Format.JSON:
            fields: dict[str, Any] = {"state": state, **counts, "refused": key_copy.rejected}
            if local_only_count:
                fields["only_here"] = local_only_count
            if self._user_copy.report:
                fields["auth"] = self._user_copy.report
            show_json(fields)
            return

        for key, reason in key_copy.rejected.items():
            if key not in self._printed_rejected_keys:
                print_line(f"refused {key}: {reason}")
        self._printed_rejected_keys.update(key_copy.rejected)

        if self._user_copy.report != self._printed_user_report:
            self._printed_user_report = self._user_copy.report
            for text in self._user_copy.report_lines():
                print_line(text)

        counts_text = ", ".join(f"{name} {count}" for name, count in counts.items())
        print_line(f"{state}: {counts_text}" + (f"; {advice}" if advice else ""))
        if local_only_count:
            print_line(f"keys that etcd does not have: {local_only_count}; they were kept")


def reject_own_cluster(source: EtcdSource, store: MetadataStore) -> None:
    """Raise EtcdRequestError if the source is the destination."""
    if source.cluster_id() == store.status()["cluster_id"]:
        raise EtcdRequestError("cannot import: the source is this cluster itself, or a copy of it")


def import_from_etcd(settings: Settings, addresses: str, follow: bool) -> int:
    """Copy the etcd at these addresses, and `follow` it until Ctrl-C. Returns the number of omissions."""
    with (
        closing(EtcdSource(addresses, settings.timeout_ms)) as source,
        settings.store(raw=True) as store,
        LeaseCopy(source, store) as lease_copy,
    ):
        reject_own_cluster(source, store)
        progress = ProgressBar("copying")
        key_copy = KeyCopy(source, store, lease_copy, progress)
        user_copy = UserCopy(source, store)
        report = ImportReport(key_copy, user_copy, settings.format())
        with closing(EtcdFollower(source, key_copy)) as follower:
            with progress:
                follower.catch_up_and_verify()
                user_copy.synchronize()
            if follow:
                with _catch_first_interrupt() as caught_signals:
                    report.show("in step with etcd", "press Ctrl-C to copy the remaining changes and exit")
                    _follow_until_interrupt(follower, key_copy, report, caught_signals)
                    with ProgressBar("copying the last changes"):
                        follower.catch_up_and_verify()
                        user_copy.synchronize()
        local_only_count = key_copy.count_local_only_keys()

    rejected_count = len(key_copy.rejected)
    uncopied_count = len(user_copy.report.get("not_copied", ()))
    omissions = [f"{rejected_count} refused keys"] if rejected_count else []
    if uncopied_count:
        omissions.append("some users or roles")
    state = f"everything is here but {' and '.join(omissions)}" if omissions else "everything is here"
    report.show(state, "clients can switch to this cluster", local_only_count)
    return rejected_count + uncopied_count


def _follow_until_interrupt(
    follower: EtcdFollower, key_copy: KeyCopy, report: ImportReport, caught_signals: list[int]
) -> None:
    """Apply changes until Ctrl-C. Outages of either cluster are reported and retried."""
    reported_revision = key_copy.revision
    reported_at = time.monotonic()
    last_error = ""
    while not caught_signals:
        try:
            is_copy_complete = follower.catch_up(POLL_INTERVAL_S)
        except (EtcdRequestError, *_TRANSIENT_ERRORS) as error:
            if str(error) != last_error:
                last_error = str(error)
                warn(f"{last_error}; retrying")
            time.sleep(POLL_INTERVAL_S)
            continue

        is_report_due = time.monotonic() > reported_at + REPORT_INTERVAL_S
        if is_copy_complete and is_report_due and key_copy.revision > reported_revision:
            reported_revision = key_copy.revision
            reported_at = time.monotonic()
            last_error = ""
            report.show("in step with etcd")


@contextmanager
def _catch_first_interrupt() -> Iterator[list[int]]:
    """Yield a list that is empty until the first Ctrl-C. A second Ctrl-C raises KeyboardInterrupt as usual."""
    interrupts: list[int] = []

    def on_interrupt(signal_number: int, _: object) -> None:
        if interrupts:
            raise KeyboardInterrupt
        interrupts.append(signal_number)

    previous_handler = signal.signal(signal.SIGINT, on_interrupt)
    try:
        yield interrupts
    finally:
        signal.signal(signal.SIGINT, previous_handler)
