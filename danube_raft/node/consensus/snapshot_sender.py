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
- Lost messages are detected by timeout: after `RESEND_HEARTBEATS` heartbeat intervals without progress, the leader
  resends from the receiver's offset, starting with a single chunk.
- A transfer ends once the peer's log is known to start after the snapshot, because the peer then needs only entries.
  The leader retains those entries until the peer has reached the newest snapshot, for at most `snapshot_pin_ms`.

This module does no I/O. The log-writer reads the chunks, and the kv-server verifies whole files.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

from danube_raft.config import NEVER, Config
from danube_raft.node.handler import KV, LOG
from danube_raft.wire import local, peer

RESEND_HEARTBEATS = 10
ASKED_MS = 5_000
"""How long a peer's snapshot request stays valid. The peer repeats it every second."""

log = logging.getLogger("danube_raft.snapshots")


class SnapshotTransfer:
    """The transfer of one snapshot to one peer."""

    def __init__(self, snapshot: local.SnapshotDone, now: int) -> None:
        self.snapshot = snapshot
        self.began_at = now
        """When the transfer started; reset when the first reply arrives."""
        self.boot_epoch = 0
        """Boot epoch in the last reply of the receiver; 0: no reply yet."""
        self.due_at = now
        """When to resend if there is no progress."""
        self.wanted = 0
        """The offset that the receiver needs next."""
        self.next_offset = 0
        self.window = 1
        self.reading: set[int] = set()
        """Offsets of the chunks that the log-writer is reading."""
        self.installed = False

    @property
    def unproven(self) -> bool:
        """Whether the whole snapshot was sent, and the receiver has not confirmed it."""
        return self.wanted < self.snapshot.size_bytes <= self.next_offset and not self.reading

    def again(self, offset: int, window: int = 1) -> None:
        """Resend from `offset`, starting with a single chunk. With `window` 0, wait until `due_at` first.

        If the receiver has everything, the last byte is resent to prompt a reply.
        """
        self.wanted = offset
        self.next_offset = min(offset, self.snapshot.size_bytes - 1)
        self.window = window
        self.reading.clear()


class SnapshotSender:
    """All snapshot transfers of a leader. `outbox` is the consensus outbox; `send` sends a message to a peer."""

    def __init__(
        self,
        config: Config,
        outbox: list[tuple[str, Any]],
        send: Callable[[int, peer.Message], None],
        name: Callable[[int], str],
    ) -> None:
        self._config = config
        self._outbox = outbox
        self._send = send
        self._name = name
        self._silence_ms = RESEND_HEARTBEATS * config.heartbeat_ms
        self._transfers: dict[int, SnapshotTransfer] = {}
        self._asked: dict[int, tuple[int, int]] = {}
        """By peer: the index that the requested snapshot must reach, and when the request expires."""
        self._pins: dict[int, tuple[int, int]] = {}
        """By peer, after its transfer: the index after which it needs the log, and how long the log is kept."""

    @property
    def is_busy(self) -> bool:
        """Whether there is a transfer, a request for one, or a pin."""
        return bool(self._transfers or self._asked or self._pins)

    def bytes_left(self, to: int) -> int | None:
        """Return the bytes left to send to this peer; None if there is no transfer to it."""
        transfer = self._transfers.get(to)
        return None if transfer is None else max(transfer.snapshot.size_bytes - transfer.wanted, 0)

    def next_timer(self) -> int:
        if not self._transfers:
            return NEVER
        return min(transfer.due_at for transfer in self._transfers.values())

    def pinned(self, now: int) -> int | None:
        """Index of the oldest snapshot after which the log must be kept; None: there is none."""
        limit = self._config.snapshot_pin_ms
        recent = [each.snapshot.index for each in self._transfers.values() if now - each.began_at < limit]
        recent += [index for index, until in self._pins.values() if now < until]
        return min(recent, default=None)

    def asked(self, by: int, index: int, now: int) -> None:
        """Record that peer `by`, which has no state, requests a snapshot that reaches `index`."""
        self._asked[by] = (index, now + ASKED_MS)

    def _needs(self, progress: Mapping[int, str], newest: local.SnapshotDone, now: int) -> list[int]:
        """The peers that need a snapshot now."""
        self._asked = {to: (index, until) for to, (index, until) in self._asked.items() if now < until}
        return [
            to
            for to, state in progress.items()
            if state == "snapshot" or (to in self._asked and self._asked[to][0] <= newest.index)
        ]

    def tick(
        self,
        progress: Mapping[int, str],
        matches: Mapping[int, int],
        newest: local.SnapshotDone | None,
        purged_index: int,
        now: int,
    ) -> None:
        """Start, retry and end transfers, and request the chunks to send from the log-writer.

        `progress` is `Core.progress` and `matches` is `Core.followers`. `newest` is the snapshot to send, if any.
        """
        if newest is None:
            self._transfers.clear()
            self._pins.clear()
            return
        needs = self._needs(progress, newest, now)
        for to in [to for to in self._transfers if to not in needs]:
            self._end(to, now)
        reached = newest.index
        self._pins = {to: pin for to, pin in self._pins.items() if matches.get(to, reached) < reached}
        for to in needs:
            self._continue_transfer(to, newest, purged_index, now)
        for transfer in self._transfers.values():
            self._read_chunks(transfer, purged_index)

    def chunk_read(self, chunk: local.Chunk, now: int) -> None:
        """Send a chunk that the log-writer has read to the peer that is waiting for it."""
        for to, transfer in self._transfers.items():
            whole = transfer.snapshot
            if (whole.index, whole.term) != (chunk.index, chunk.term) or chunk.offset not in transfer.reading:
                continue
            if not chunk.data:
                self._fail(transfer, now)
                continue
            transfer.reading.discard(chunk.offset)
            self._send(to, peer.SnapshotChunk(*whole, chunk.offset, chunk.data))
            return

    def replied(self, header: peer.Header, reply: peer.SnapshotChunkReply, now: int) -> None:
        """Process a receiver's reply: the offset that it needs next, or that it has installed the snapshot."""
        sender = header.sender
        transfer = self._transfers.get(sender)
        if transfer is None or (reply.index, reply.last_term) != transfer.snapshot[:2]:
            return
        restarted = transfer.boot_epoch not in (0, header.boot_epoch)
        if not transfer.boot_epoch:
            transfer.began_at = now
        transfer.boot_epoch = header.boot_epoch
        size = transfer.snapshot.size_bytes
        if reply.installed:
            # A peer without a state reports this once it loads the snapshot.
            self._asked.pop(sender, None)
            transfer.installed = True
            transfer.due_at = now + self._silence_ms
        elif reply.offset <= 0 and transfer.unproven and not restarted:
            log.warning(
                "%s rejected the snapshot at index %d after receiving all of it: verifying the local file",
                self._name(sender),
                reply.index,
            )
            self._fail(transfer, now)
        elif reply.offset < transfer.wanted:
            # The receiver has lost its partial snapshot, for example in a restart.
            transfer.again(max(reply.offset, 0), window=0)
        elif transfer.wanted < reply.offset <= size:
            transfer.wanted = reply.offset
            transfer.next_offset = max(transfer.next_offset, reply.offset)
            transfer.window = self._config.snapshot_window_chunks
            transfer.due_at = now + self._silence_ms

    def unsent(self, to: int) -> None:
        """Record that the link could not send a chunk to peer `to`. It is resent after the usual timeout."""
        transfer = self._transfers.get(to)
        if transfer is not None:
            transfer.again(transfer.wanted, window=0)

    def unusable(self, index: int, term: int) -> None:
        """Drop the transfers of an unusable snapshot. They restart with the newest remaining snapshot."""
        self._transfers = {
            to: transfer for to, transfer in self._transfers.items() if transfer.snapshot[:2] != (index, term)
        }

    def _fail(self, transfer: SnapshotTransfer, now: int) -> None:
        """Request verification of a possibly corrupt snapshot. If it is intact, it is resent after a backoff."""
        transfer.again(0, window=0)
        transfer.due_at = now + max(self._silence_ms, self._config.snapshot_backoff_max_ms)
        self._outbox.append((KV, local.CheckSnapshot(*transfer.snapshot[:2])))

    def _continue_transfer(self, to: int, newest: local.SnapshotDone, purged_index: int, now: int) -> None:
        transfer = self._transfers.get(to)
        if transfer is None:
            self._begin(to, newest, now)
        elif transfer.snapshot.index < purged_index:
            log.info(
                "the log after the snapshot at index %d has been purged: sending a newer snapshot to %s",
                transfer.snapshot.index,
                self._name(to),
            )
            self._begin(to, newest, now)
        elif transfer.window == 0 and transfer.wanted == 0 and newest != transfer.snapshot:
            self._begin(to, newest, now)
        elif now >= transfer.due_at:
            # A peer that has installed the snapshot and still needs one has lost it, so start over.
            transfer.again(0 if transfer.installed else transfer.wanted)
            transfer.installed = False
            transfer.due_at = now + self._silence_ms

    def _begin(self, to: int, snapshot: local.SnapshotDone, now: int) -> None:
        self._pins.pop(to, None)
        before = self._transfers.get(to)
        transfer = self._transfers[to] = SnapshotTransfer(snapshot, now)
        if before is not None and not before.boot_epoch:
            # The peer has never replied, so the new transfer must not extend the time for which the log is pinned.
            transfer.began_at = before.began_at
        transfer.due_at = now + self._silence_ms
        log.info(
            "sending the snapshot at index %d (%d bytes) to %s",
            snapshot.index,
            snapshot.size_bytes,
            self._name(to),
        )

    def _end(self, to: int, now: int) -> None:
        transfer = self._transfers.pop(to)
        took_ms = now - transfer.began_at
        self._pins[to] = (transfer.snapshot.index, transfer.began_at + self._config.snapshot_pin_ms)
        if transfer.installed:
            log.info(
                "%s installed the snapshot at index %d after %d ms",
                self._name(to),
                transfer.snapshot.index,
                took_ms,
            )
        else:
            log.info("%s no longer needs the snapshot at index %d", self._name(to), transfer.snapshot.index)

    def _read_chunks(self, transfer: SnapshotTransfer, purged_index: int) -> None:
        whole, size = transfer.snapshot, self._config.snapshot_chunk_bytes
        if transfer.installed or transfer.window == 0 or whole.index < purged_index:
            return
        limit = min(transfer.wanted + transfer.window * size, whole.size_bytes)
        while transfer.next_offset < limit:
            self._outbox.append((LOG, local.ReadChunk(whole.index, whole.term, transfer.next_offset, size)))
            transfer.reading.add(transfer.next_offset)
            transfer.next_offset += size
