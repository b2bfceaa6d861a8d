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
  where the previous one stopped.
- After `HEARTBEATS_BEFORE_LOSS_CHECK` heartbeat intervals without progress, the leader sends a loss check. Only its
  reply can cause a resend (`snapshot_transfer.py`).
- A transfer ends once the peer's log is known to start after the snapshot, because the peer then needs only entries.
  The leader retains those entries until the peer has reached the newest snapshot, or has made no progress for
  `snapshot_pin_ms`.

This module does no I/O. The log-writer reads the chunks, and the kv-server verifies whole files.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from danube_raft.config import NEVER, Config, scale_snapshot_limit
from danube_raft.node.consensus.snapshots.snapshot_transfer import SnapshotTransfer
from danube_raft.node.handler import KV, LOG
from danube_raft.wire import local, peer

HEARTBEATS_BEFORE_LOSS_CHECK = 10
REQUEST_TTL_MS = 5_000
"""How long a peer's snapshot request stays valid. The peer repeats it every second."""

log = logging.getLogger("danube_raft.snapshots")


class _SnapshotRequest(NamedTuple):
    """A peer's request for a snapshot that reaches `min_index`."""

    min_index: int
    expires_at: int


class _LogPin(NamedTuple):
    """A peer needs the log after `snapshot`. It reached `match_index` at `progress_at`."""

    snapshot: local.SnapshotDone
    progress_at: int
    match_index: int = 0


@dataclass
class SnapshotSender:
    """All snapshot transfers of a leader. `_outbox` is the consensus outbox; `_send` sends a message to a peer."""

    _config: Config
    _outbox: list[tuple[str, Any]]
    _send: Callable[[int, peer.Message], None]
    _describe_node: Callable[[int], str]

    def __post_init__(self) -> None:
        self._loss_check_interval_ms = HEARTBEATS_BEFORE_LOSS_CHECK * self._config.heartbeat_ms
        self._transfers: dict[int, SnapshotTransfer] = {}
        self._snapshot_requests: dict[int, _SnapshotRequest] = {}
        """By peer: its latest request."""
        self._log_retention_pins: dict[int, _LogPin] = {}
        """By peer, while it catches up after its transfer."""

    @property
    def is_busy(self) -> bool:
        """Whether there is a transfer, a request for one, or a pin."""
        return bool(self._transfers or self._snapshot_requests or self._log_retention_pins)

    def bytes_left_to_send(self, peer_id: int) -> int | None:
        """Return the bytes left to send to this peer; None if there is no transfer to it."""
        transfer = self._transfers.get(peer_id)
        return None if transfer is None else max(transfer.snapshot.size_bytes - transfer.acked_offset, 0)

    def next_timer(self) -> int:
        return min([transfer.loss_check_at for transfer in self._transfers.values()]) if self._transfers else NEVER

    def pinned_index(self, now: int) -> int | None:
        """Index of the oldest snapshot after which the log must be kept; None: there is none."""
        pins = [_LogPin(transfer.snapshot, transfer.progress_at) for transfer in self._transfers.values()]
        pins += self._log_retention_pins.values()
        return min((pin.snapshot.index for pin in pins if now < self._pin_expires_at(pin)), default=None)

    def _pin_expires_at(self, pin: _LogPin) -> int:
        return pin.progress_at + scale_snapshot_limit(self._config.snapshot_pin_ms, pin.snapshot.size_bytes)

    def record_request(self, peer_id: int, index: int, now: int) -> None:
        """Record that peer `peer_id`, which has no state, requests a snapshot that reaches `index`."""
        self._snapshot_requests[peer_id] = _SnapshotRequest(index, now + REQUEST_TTL_MS)

    def _peers_needing_snapshot(self, progress_states: Mapping[int, str], newest_index: int, now: int) -> list[int]:
        """The peers that need a snapshot now."""
        self._snapshot_requests = {key: each for key, each in self._snapshot_requests.items() if now < each.expires_at}
        requester_ids = [key for key, each in self._snapshot_requests.items() if each.min_index <= newest_index]
        return [each for each, state in progress_states.items() if state == "snapshot" or each in requester_ids]

    def tick(
        self,
        progress_states: Mapping[int, str],
        match_indexes: Mapping[int, int],
        newest_snapshot: local.SnapshotDone | None,
        purged_index: int,
        now: int,
    ) -> None:
        """Start and end transfers, send their chunks and loss checks, and request more chunks from the log-writer."""
        if newest_snapshot is None:
            self._transfers.clear()
            self._log_retention_pins.clear()
            return

        peer_ids = self._peers_needing_snapshot(progress_states, newest_snapshot.index, now)
        for peer_id in [peer_id for peer_id in self._transfers if peer_id not in peer_ids]:
            self._finish_transfer(peer_id, now)

        for peer_id, pin in list(self._log_retention_pins.items()):
            match_index = match_indexes.get(peer_id, newest_snapshot.index)
            if match_index >= newest_snapshot.index:
                del self._log_retention_pins[peer_id]
            elif match_index > pin.match_index:
                self._log_retention_pins[peer_id] = _LogPin(pin.snapshot, now, match_index)

        for peer_id in peer_ids:
            self._continue_transfer(peer_id, newest_snapshot, purged_index, now)
        for peer_id, transfer in self._transfers.items():
            if transfer.snapshot.index >= purged_index:
                for chunk in transfer.take_chunks(self._config):
                    self._send(peer_id, chunk)
                self._outbox.extend((LOG, read) for read in transfer.take_reads(self._config))

    def on_chunk_read(self, chunk: local.Chunk, now: int) -> None:
        """Pass a chunk that the log-writer has read to the transfers that are waiting for it."""
        for transfer in self._transfers.values():
            if transfer.is_for_snapshot(chunk.index, chunk.term) and not transfer.record_read(chunk):
                self._verify_snapshot_and_back_off(transfer, now)

    def on_reply(self, header: peer.Header, reply: peer.SnapshotChunkReply, now: int) -> None:
        """Process a receiver's reply: the offset that it needs next, or that it has installed the snapshot."""
        sender = header.sender
        transfer = self._transfers.get(sender)
        if transfer is None or not transfer.is_for_snapshot(reply.index, reply.last_term):
            return

        has_peer_restarted = transfer.boot_epoch not in (0, header.boot_epoch)
        if not transfer.boot_epoch:
            transfer.started_at = now
            transfer.progress_at = now
        transfer.boot_epoch = header.boot_epoch

        snapshot_bytes = transfer.snapshot.size_bytes
        transfer.is_installed = reply.installed
        if reply.installed:
            # A peer without a state reports this once it loads the snapshot.
            self._snapshot_requests.pop(sender, None)
            transfer.rewind(snapshot_bytes)
            transfer.loss_check_at = now + self._loss_check_interval_ms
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
            transfer.record_progress(self._config, reply.offset, now)
            transfer.loss_check_at = now + self._loss_check_interval_ms
        elif reply.offset == transfer.acked_offset:
            transfer.record_repeated_offset()
            if transfer.acked_offset < transfer.sent_offset:
                # The reply may have been matched with a lost chunk, and then only further replies reveal a new loss.
                transfer.loss_check_at = min(transfer.loss_check_at, now + self._config.heartbeat_ms)

    def on_send_failed(self, peer_id: int) -> None:
        """Record that the link could not send a chunk or a loss check to peer `peer_id`."""
        transfer = self._transfers.get(peer_id)
        if transfer is not None:
            transfer.record_send_failure()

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
        transfer.loss_check_at = now + max(self._loss_check_interval_ms, self._config.snapshot_backoff_max_ms)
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
            # The transfer is paused at its start, so switching to the newest snapshot loses nothing.
            self._start_transfer(peer_id, newest_snapshot, now)
        elif now >= transfer.loss_check_at:
            self._check_for_loss(peer_id, transfer, now)

    def _check_for_loss(self, peer_id: int, transfer: SnapshotTransfer, now: int) -> None:
        transfer.loss_check_at = now + self._loss_check_interval_ms
        if transfer.sent_offset == transfer.acked_offset:
            transfer.window = max(transfer.window, 1)
        if transfer.sent_offset:
            self._send(peer_id, transfer.take_loss_check())
            # Reading a byte keeps the file open, so that a slow transfer survives the deletion of its snapshot.
            snapshot = transfer.snapshot
            self._outbox.append((LOG, local.ReadChunk(snapshot.index, snapshot.term, snapshot.size_bytes - 1, 1)))

    def _start_transfer(self, peer_id: int, snapshot: local.SnapshotDone, now: int) -> None:
        self._log_retention_pins.pop(peer_id, None)
        previous_transfer = self._transfers.get(peer_id)
        transfer = SnapshotTransfer(snapshot, now)
        self._transfers[peer_id] = transfer
        if previous_transfer is not None and not previous_transfer.boot_epoch:
            # The peer has never replied, so the new transfer must not extend the time for which the log is pinned.
            transfer.progress_at = previous_transfer.progress_at
        transfer.loss_check_at = now + self._loss_check_interval_ms
        log.info(
            "sending the snapshot at index %d (%d bytes) to %s",
            snapshot.index,
            snapshot.size_bytes,
            self._describe_node(peer_id),
        )

    def _finish_transfer(self, peer_id: int, now: int) -> None:
        transfer = self._transfers.pop(peer_id)
        name = self._describe_node(peer_id)
        index = transfer.snapshot.index
        self._log_retention_pins[peer_id] = _LogPin(transfer.snapshot, transfer.progress_at)
        if transfer.is_installed:
            log.info("%s installed the snapshot at index %d after %d ms", name, index, now - transfer.started_at)
        else:
            log.info("%s no longer needs the snapshot at index %d", name, index)
