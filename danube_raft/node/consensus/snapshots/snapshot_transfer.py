"""Flow control and loss detection for the transfer of one snapshot to one peer.

    0 ≤ acked_offset ≤ sent_offset ≤ read_offset ≤ size

- Only a reply causes a resend. The connection is ordered, and the receiver replies to each chunk with the offset that
  it needs next. An offset below the end of that chunk therefore proves a loss. A *loss check* is an empty chunk at
  `sent_offset`, which queues behind the data and reveals the loss of the last chunks or of their replies.
- A reply does not name its chunk, so it is matched with the oldest chunk that can have caused it. After a loss that
  chunk may be too old. This delays the detection of the next loss, but never mistakes slowness for a loss.
- One chunk is in flight until the receiver makes progress, then twice what it acknowledged in `RATE_PERIOD_MS`. That
  fills a fast link, and keeps the queue of a slow link short, because a queued chunk cannot be withdrawn.
- Reads run ahead of the link, because the log-writer serves them only between its fsyncs.

`snapshot_sender.py` decides which snapshot to send, and when to check for a loss.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from danube_raft.config import Config
from danube_raft.wire import local, peer

RATE_PERIOD_MS = 1_000
MAX_GROWN_WINDOW_CHUNKS = 32
"""Half of what a receiver queues for its disk, which leaves room for loss checks."""
MAX_AWAITED_REPLIES = 256
"""Further loss checks are taken for lost, because the queues of the link and of the receiver are shorter."""
_DEFAULTS = Config()


class SnapshotTransfer:
    """The chunks of one snapshot that are being read, waiting for the link, or in flight."""

    def __init__(self, snapshot: local.SnapshotDone, now: int) -> None:
        self.snapshot = snapshot
        self.started_at = now
        self.progress_at = now
        """When the receiver's offset last advanced."""
        self.loss_check_at = now
        self.boot_epoch = 0
        """Boot epoch in the last reply of the receiver; 0: no reply yet."""
        self.is_installed = False

        self.acked_offset = 0
        """The offset that the receiver needs next."""
        self.sent_offset = 0
        self.window = 1
        """How many chunks may be in flight."""

        self._read_offset = 0
        self._pending_reads: deque[local.ReadChunk] = deque()
        self._unsent_chunks: deque[local.Chunk] = deque()
        self._awaited_offsets: list[int] = []
        """The end of each chunk and loss check that has no reply yet, in the order of sending."""
        self._stale_reply_count = 0
        """How many of `_awaited_offsets` precede the last rewind. Their replies repeat a known loss."""
        self._progress_times: deque[int] = deque()

    @property
    def is_awaiting_confirmation(self) -> bool:
        """Whether the receiver has the start of the snapshot, and all the rest is in flight."""
        return 0 < self.acked_offset < self.sent_offset == self.snapshot.size_bytes

    def is_for_snapshot(self, index: int, term: int) -> bool:
        """Whether this transfer sends the snapshot whose last entry has this index and term."""
        return self.snapshot.index == index and self.snapshot.term == term

    def rewind(self, offset: int, window: int = 1) -> None:
        """Continue at `offset`, starting with a single chunk. With `window` 0, wait until `loss_check_at` first."""
        self.acked_offset = offset
        self.sent_offset = offset
        self._read_offset = offset
        self.window = window
        self._pending_reads.clear()
        self._unsent_chunks.clear()
        self._stale_reply_count = len(self._awaited_offsets)

    def take_reads(self, config: Config) -> Iterator[local.ReadChunk]:
        """Yield the reads that the log-writer should start now."""
        snapshot = self.snapshot
        chunk_bytes = config.snapshot_chunk_bytes
        chunk_count = _max_window_chunks(config) if self.window > 1 else self.window
        # The first chunk never completes the file. Offset 0 in its reply could otherwise mean a loss or a rejection.
        end_offset = snapshot.size_bytes if self.acked_offset else snapshot.size_bytes - 1
        while self._read_offset < min(self.acked_offset + chunk_count * chunk_bytes, end_offset):
            read_bytes = min(chunk_bytes, end_offset - self._read_offset)
            self._pending_reads.append(local.ReadChunk(snapshot.index, snapshot.term, self._read_offset, read_bytes))
            self._read_offset += read_bytes
            yield self._pending_reads[-1]

    def record_read(self, chunk: local.Chunk) -> bool:
        """Keep a chunk if it is the next one needed. Returns False if the file is unreadable or truncated there."""
        if not self._pending_reads or self._pending_reads[0].offset != chunk.offset:
            return True
        self._unsent_chunks.append(chunk)
        return len(chunk.data) == self._pending_reads.popleft().max_bytes

    def take_chunks(self, config: Config) -> Iterator[peer.SnapshotChunk]:
        """Yield the chunks that fit in the window."""
        while self._unsent_chunks and self.sent_offset - self.acked_offset < self.window * config.snapshot_chunk_bytes:
            chunk = self._unsent_chunks.popleft()
            self.sent_offset += len(chunk.data)
            assert self.acked_offset <= chunk.offset < self.sent_offset <= self._read_offset
            self._awaited_offsets.append(self.sent_offset)
            yield self._build_chunk(chunk.offset, chunk.data)

    def take_loss_check(self) -> peer.SnapshotChunk:
        """Return a loss check, and await its reply."""
        if len(self._awaited_offsets) - self._stale_reply_count < MAX_AWAITED_REPLIES:
            self._awaited_offsets.append(self.sent_offset)
        return self._build_chunk(self.sent_offset, b"")

    def record_send_failure(self) -> None:
        """Await one reply less, and send only loss checks until the link works again."""
        self.window = 0
        if len(self._awaited_offsets) > self._stale_reply_count:
            self._awaited_offsets.pop()

    def record_progress(self, config: Config, offset: int, now: int) -> None:
        """Process a reply whose offset is above `acked_offset`."""
        is_chunk_end = offset in self._awaited_offsets
        reply_count = self._awaited_offsets.index(offset) + 1 if is_chunk_end else 1
        self._stop_awaiting(reply_count)
        if offset > self.sent_offset or not is_chunk_end:
            # The receiver has this part from an earlier transfer.
            self.rewind(offset)
        self.acked_offset = offset
        self.progress_at = now

        self._progress_times.append(now)
        while self._progress_times[0] < now - RATE_PERIOD_MS:
            self._progress_times.popleft()
        self.window = max(config.snapshot_window_chunks, 2 * len(self._progress_times))

    def _build_chunk(self, offset: int, data: bytes) -> peer.SnapshotChunk:
        index, term, chain, size_bytes, sha256, stamp_ms, configuration, _is_early = self.snapshot
        return peer.SnapshotChunk(index, term, chain, size_bytes, sha256, stamp_ms, configuration, offset, data)

    def record_repeated_offset(self) -> None:
        """Process a reply that repeats `acked_offset`, and rewind if it proves a loss."""
        is_stale = self._stale_reply_count > 0
        if not is_stale and self._awaited_offsets and self._awaited_offsets[0] > self.acked_offset:
            self.rewind(self.acked_offset)
        else:
            self._stop_awaiting(1)

    def _stop_awaiting(self, reply_count: int) -> None:
        del self._awaited_offsets[:reply_count]
        self._stale_reply_count = max(self._stale_reply_count - reply_count, 0)


def _max_window_chunks(config: Config) -> int:
    """The limit for chunks that are read and not acknowledged. It shrinks with the node's memory limit."""
    if config.snapshot_window_chunks != _DEFAULTS.snapshot_window_chunks:
        return config.snapshot_window_chunks
    affordable_chunks = config.unacked_write_max_bytes // 2 // config.snapshot_chunk_bytes
    return max(config.snapshot_window_chunks, min(affordable_chunks, MAX_GROWN_WINDOW_CHUNKS))
