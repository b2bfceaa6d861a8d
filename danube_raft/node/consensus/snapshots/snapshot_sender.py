"""The leader's side of snapshot transfer: one transfer to each peer that needs purged entries.

- A peer without a state also receives a snapshot, for as long as it requests one. The snapshot must reach the
  requested index.
- A transfer starts with the newest snapshot and stays with it even if newer ones are taken. If that snapshot is
  deleted, or the log after it is purged, the transfer restarts with the newest.
- If a snapshot cannot be read, or a peer rejects it after receiving all of it, the kv-server verifies the file once.
  If the file is corrupt, the kv-server deletes it and takes a new snapshot, and the transfer restarts immediately.
  Otherwise the fault lies with the peer's disk or the network, and the transfer restarts after
  `snapshot_backoff_max_ms`. A leader that replaced its snapshot in that case would fill its own disk.
- The receiver reports the offset that it needs next, and the leader relies on nothing else, so a new leader resumes
  where the previous one stopped. One chunk is in flight until the first reply, then up to `snapshot_window_chunks`.
- Lost messages are detected by timeout: after `HEARTBEATS_BEFORE_RESEND` heartbeat intervals without progress, the
  leader resends from the receiver's offset, starting with a single chunk.
- A transfer ends once the peer's log is known to start after the snapshot, because the peer then needs only entries.
  The leader retains those entries until the peer has reached the newest snapshot, for at most `snapshot_pin_ms`.

This module does no I/O. The log-writer reads the chunks, and the kv-server verifies whole files.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from danube_raft.config import NEVER, Config, scale_snapshot_limit
from danube_raft.node.handler import KV, LOG
from danube_raft.wire import local, peer

HEARTBEATS_BEFORE_RESEND = 10
REQUEST_TTL_MS = 5_000
"""How long a peer's snapshot request stays valid. The peer repeats it every second."""

log = logging.getLogger("danube_raft.snapshots")


class _SnapshotRequest(NamedTuple):
    """A peer's request for a snapshot that reaches `min_index`."""

    min_index: int
    expires_at: int


class SnapshotTransfer:
    """The transfer of one snapshot to one peer."""

    def __init__(self, snapshot: local.SnapshotDone, now: int) -> None:
        self.snapshot = snapshot
        self.started_at = now
        """When the transfer started; reset when the first reply arrives."""
        self.boot_epoch = 0
        """Boot epoch in the last reply of the receiver; 0: no reply yet."""
        self.resend_at = now
        """When to resend if there is no progress."""
        self.acked_offset = 0
        """The offset that the receiver needs next."""
        self.next_offset = 0
        self.window = 1
        self.pending_read_offsets: set[int] = set()
        """Offsets of the chunks that the log-writer is reading."""
        self.is_installed = False

    @property
    def is_awaiting_confirmation(self) -> bool:
        """Whether the whole snapshot was sent, and the receiver has not confirmed it."""
        return self.acked_offset < self.snapshot.size_bytes <= self.next_offset and not self.pending_read_offsets

    def is_for_snapshot(self, index: int, term: int) -> bool:
        """Whether this transfer sends the snapshot whose last entry has this index and term."""
        return self.snapshot.index == index and self.snapshot.term == term

    def rewind(self, offset: int, window: int = 1) -> None:
        """Resend from `offset`, starting with a single chunk. With `window` 0, wait until `resend_at` first.

        If the receiver has everything, the last byte is resent to prompt a reply.
        """
        self.acked_offset = offset
        self.next_offset = min(offset, self.snapshot.size_bytes - 1)
        self.window = window
        self.pending_read_offsets.clear()


class SnapshotSender:
    """All snapshot transfers of a leader. `outbox` is the consensus outbox; `send` sends a message to a peer."""

    def __init__(
        self,
        config: Config,
        outbox: list[tuple[str, Any]],
        send: Callable[[int, peer.Message], None],
        describe_node: Callable[[int], str],
    ) -> None:
        self._config = config
        self._outbox = outbox
        self._send = send
        self._describe_node = describe_node
        self._resend_timeout_ms = HEARTBEATS_BEFORE_RESEND * config.heartbeat_ms
        self._transfers: dict[int, SnapshotTransfer] = {}
        self._snapshot_requests: dict[int, _SnapshotRequest] = {}
        """By peer: its latest request."""
        self._log_retention_pins: dict[int, tuple[int, int]] = {}
        """By peer, after its transfer: the index after which it needs the log, and how long the log is kept."""

    @property
    def is_busy(self) -> bool:
        """Whether there is a transfer, a request for one, or a pin."""
        return bool(self._transfers or self._snapshot_requests or self._log_retention_pins)

    def bytes_left_to_send(self, peer_id: int) -> int | None:
        """Return the bytes left to send to this peer; None if there is no transfer to it."""
        transfer = self._transfers.get(peer_id)
        return None if transfer is None else max(transfer.snapshot.size_bytes - transfer.acked_offset, 0)

    def next_timer(self) -> int:
        if not self._transfers:
            return NEVER
        return min(transfer.resend_at for transfer in self._transfers.values())

    def pinned_index(self, now: int) -> int | None:
        """Index of the oldest snapshot after which the log must be kept; None: there is none."""
        pinned_indexes = [
            transfer.snapshot.index for transfer in self._transfers.values() if now < self._pin_expires_at(transfer)
        ]
        pinned_indexes += [index for index, expires_at in self._log_retention_pins.values() if now < expires_at]
        return min(pinned_indexes, default=None)

    def _pin_expires_at(self, transfer: SnapshotTransfer) -> int:
        return transfer.started_at + scale_snapshot_limit(self._config.snapshot_pin_ms, transfer.snapshot.size_bytes)

    def record_request(self, peer_id: int, index: int, now: int) -> None:
        """Record that peer `peer_id`, which has no state, requests a snapshot that reaches `index`."""
        self._snapshot_requests[peer_id] = _SnapshotRequest(index, now + REQUEST_TTL_MS)

    def _peers_needing_snapshot(
        self, progress_states: Mapping[int, str], newest_snapshot: local.SnapshotDone, now: int
    ) -> list[int]:
        """The peers that need a snapshot now."""
        self._snapshot_requests = {
            peer_id: request for peer_id, request in self._snapshot_requests.items() if now < request.expires_at
        }
        return [
            peer_id
            for peer_id, state in progress_states.items()
            if state == "snapshot"
            or (
                peer_id in self._snapshot_requests
                and self._snapshot_requests[peer_id].min_index <= newest_snapshot.index
            )
        ]

    def tick(
        self,
        progress_states: Mapping[int, str],
        match_indexes: Mapping[int, int],
        newest_snapshot: local.SnapshotDone | None,
        purged_index: int,
        now: int,
    ) -> None:
        """Start, retry and end transfers, and request the chunks to send from the log-writer.

        `progress_states` is `progress_states` and `match_indexes` is `match_indexes`. `newest_snapshot` is
        the snapshot to send, if any.
        """
        if newest_snapshot is None:
            self._transfers.clear()
            self._log_retention_pins.clear()
            return
        peer_ids = self._peers_needing_snapshot(progress_states, newest_snapshot, now)
        for peer_id in [peer_id for peer_id in self._transfers if peer_id not in peer_ids]:
            self._finish_transfer(peer_id, now)
        newest_index = newest_snapshot.index
        self._log_retention_pins = {
            peer_id: log_retention_pin
            for peer_id, log_retention_pin in self._log_retention_pins.items()
            if match_indexes.get(peer_id, newest_index) < newest_index
        }
        for peer_id in peer_ids:
            self._continue_transfer(peer_id, newest_snapshot, purged_index, now)
        for transfer in self._transfers.values():
            self._read_chunks(transfer, purged_index)

    def on_chunk_read(self, chunk: local.Chunk, now: int) -> None:
        """Send a chunk that the log-writer has read to the peer that is waiting for it."""
        for peer_id, transfer in self._transfers.items():
            if (
                not transfer.is_for_snapshot(chunk.index, chunk.term)
                or chunk.offset not in transfer.pending_read_offsets
            ):
                continue
            if not chunk.data:
                self._verify_snapshot_and_back_off(transfer, now)
                continue
            transfer.pending_read_offsets.discard(chunk.offset)
            self._send(peer_id, peer.SnapshotChunk(*transfer.snapshot, chunk.offset, chunk.data))
            return

    def on_reply(self, header: peer.Header, reply: peer.SnapshotChunkReply, now: int) -> None:
        """Process a receiver's reply: the offset that it needs next, or that it has installed the snapshot."""
        sender = header.sender
        transfer = self._transfers.get(sender)
        if transfer is None or not transfer.is_for_snapshot(reply.index, reply.last_term):
            return
        has_peer_restarted = transfer.boot_epoch not in (0, header.boot_epoch)
        if not transfer.boot_epoch:
            transfer.started_at = now
        transfer.boot_epoch = header.boot_epoch
        snapshot_bytes = transfer.snapshot.size_bytes
        if reply.installed:
            # A peer without a state reports this once it loads the snapshot.
            self._snapshot_requests.pop(sender, None)
            transfer.is_installed = True
            transfer.resend_at = now + self._resend_timeout_ms
        elif reply.offset <= 0 and transfer.is_awaiting_confirmation and not has_peer_restarted:
            log.warning(
                "%s rejected the snapshot at index %d after receiving all of it: verifying the local file",
                self._describe_node(sender),
                reply.index,
            )
            self._verify_snapshot_and_back_off(transfer, now)
        elif reply.offset < transfer.acked_offset:
            # The receiver has lost its partial snapshot, for example in a restart.
            transfer.rewind(max(reply.offset, 0), window=0)
        elif transfer.acked_offset < reply.offset <= snapshot_bytes:
            transfer.acked_offset = reply.offset
            transfer.next_offset = max(transfer.next_offset, reply.offset)
            transfer.window = self._config.snapshot_window_chunks
            transfer.resend_at = now + self._resend_timeout_ms

    def on_send_failed(self, peer_id: int) -> None:
        """Record that the link could not send a chunk to peer `peer_id`. It is resent after the usual timeout."""
        transfer = self._transfers.get(peer_id)
        if transfer is not None:
            transfer.rewind(transfer.acked_offset, window=0)

    def discard_snapshot(self, index: int, term: int) -> None:
        """Drop the transfers of an unusable snapshot. They restart with the newest remaining snapshot."""
        self._transfers = {
            peer_id: transfer
            for peer_id, transfer in self._transfers.items()
            if not transfer.is_for_snapshot(index, term)
        }

    def _verify_snapshot_and_back_off(self, transfer: SnapshotTransfer, now: int) -> None:
        """Request verification of a possibly corrupt snapshot. If it is intact, it is resent after a backoff."""
        transfer.rewind(0, window=0)
        transfer.resend_at = now + max(self._resend_timeout_ms, self._config.snapshot_backoff_max_ms)
        self._outbox.append((KV, local.CheckSnapshot(transfer.snapshot.index, transfer.snapshot.term)))

    def _continue_transfer(
        self, peer_id: int, newest_snapshot: local.SnapshotDone, purged_index: int, now: int
    ) -> None:
        transfer = self._transfers.get(peer_id)
        if transfer is None:
            self._start_transfer(peer_id, newest_snapshot, now)
        elif transfer.snapshot.index < purged_index:
            log.info(
                "the log after the snapshot at index %d has been purged: sending a newer snapshot to %s",
                transfer.snapshot.index,
                self._describe_node(peer_id),
            )
            self._start_transfer(peer_id, newest_snapshot, now)
        elif transfer.window == 0 and transfer.acked_offset == 0 and newest_snapshot != transfer.snapshot:
            self._start_transfer(peer_id, newest_snapshot, now)
        elif now >= transfer.resend_at:
            # A peer that has installed the snapshot and still needs one has lost it, so start over.
            transfer.rewind(0 if transfer.is_installed else transfer.acked_offset)
            transfer.is_installed = False
            transfer.resend_at = now + self._resend_timeout_ms

    def _start_transfer(self, peer_id: int, snapshot: local.SnapshotDone, now: int) -> None:
        self._log_retention_pins.pop(peer_id, None)
        previous_transfer = self._transfers.get(peer_id)
        transfer = self._transfers[peer_id] = SnapshotTransfer(snapshot, now)
        if previous_transfer is not None and not previous_transfer.boot_epoch:
            # The peer has never replied, so the new transfer must not extend the time for which the log is pinned.
            transfer.started_at = previous_transfer.started_at
        transfer.resend_at = now + self._resend_timeout_ms
        log.info(
            "sending the snapshot at index %d (%d bytes) to %s",
            snapshot.index,
            snapshot.size_bytes,
            self._describe_node(peer_id),
        )

    def _finish_transfer(self, peer_id: int, now: int) -> None:
        transfer = self._transfers.pop(peer_id)
        elapsed_ms = now - transfer.started_at
        self._log_retention_pins[peer_id] = (transfer.snapshot.index, self._pin_expires_at(transfer))
        if transfer.is_installed:
            log.info(
                "%s installed the snapshot at index %d after %d ms",
                self._describe_node(peer_id),
                transfer.snapshot.index,
                elapsed_ms,
            )
        else:
            log.info(
                "%s no longer needs the snapshot at index %d", self._describe_node(peer_id), transfer.snapshot.index
            )

    def _read_chunks(self, transfer: SnapshotTransfer, purged_index: int) -> None:
        snapshot, chunk_bytes = transfer.snapshot, self._config.snapshot_chunk_bytes
        if transfer.is_installed or transfer.window == 0 or snapshot.index < purged_index:
            return
        end_offset = min(transfer.acked_offset + transfer.window * chunk_bytes, snapshot.size_bytes)
        while transfer.next_offset < end_offset:
            self._outbox.append(
                (LOG, local.ReadChunk(snapshot.index, snapshot.term, transfer.next_offset, chunk_bytes))
            )
            transfer.pending_read_offsets.add(transfer.next_offset)
            transfer.next_offset += chunk_bytes
