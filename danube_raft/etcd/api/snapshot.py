"""Snapshot: streams the state in etcd's file format.

1. A linearizable read makes the node apply every write that was acknowledged before the call. As in etcd, a node
   without a quorum serves the call too: if it has no leader for longer than a failover takes, it skips this step.
2. The node takes a snapshot in its own format, which only admins may request. On a full disk, it does so in memory.
3. A child process converts that file (`snapshot_export.py`). Its output is read only as fast as the client reads it.
   A small file is converted in a thread instead, because that takes less time than starting Python.

One export runs at a time, which bounds the memory for its index. A call does not wait long for a slow client, though,
if the node has the spare memory for another export. The call of a client that stops reading fails.
"""

from __future__ import annotations

import asyncio
import io
import logging
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any, Final

from danube_raft.backup.snapshot_poll import SnapshotPoll
from danube_raft.errors import DanubeRaftError, NoLeader, NoSpace, Timeout
from danube_raft.etcd.api import messages
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.procedure import (
    INTERNAL_SUPERUSER,
    NODE_REQUEST_TIMEOUT_MS,
    READ_BARRIER,
    NodeRequest,
    parse_status,
)
from danube_raft.etcd.api.records import EtcdError, server_error
from danube_raft.etcd.api.snapshot_export import export
from danube_raft.etcd.api.unary import serve_coroutine
from danube_raft.etcd.files.bolt_pages import SHA256_BYTES
from danube_raft.etcd.grpc.call import Rpc, Status
from danube_raft.node.condition import Condition
from danube_raft.node.readiness import NO_SPACE_FOR_SNAPSHOT_MESSAGE
from danube_raft.node.system.child_process import child_command, child_environment
from danube_raft.storage.data_dir import SNAPSHOTS_DIR, locate_store
from danube_raft.storage.snapshot_file import SnapshotMeta
from danube_raft.storage.snapshot_store import locate_snapshot
from danube_raft.wire.client import REPLY_RESULT, STALE
from danube_raft.wire.cluster_operations import (
    LeadershipPollOp,
    SnapshotRow,
    SnapshotTakeOp,
    SnapshotTakeResult,
    StatusOp,
)
from danube_raft.wire.codec import as_named_tuple
from danube_raft.wire.status import NodeStatus

MAX_SNAPSHOT_CALLS: Final = 8
"""Maximum number of running and queued calls."""
RESPONSE_CHUNK_BYTES: Final = 32 << 10
"""As in etcd."""
MAX_BATCH_BYTES: Final = 8 * RESPONSE_CHUNK_BYTES
"""How much is read from the child and sent before waiting for the client."""
MAX_THREAD_EXPORT_BYTES: Final = 256 << 10
"""The largest file that the port converts itself. With tiny records, that costs about as much as Python's start."""
POLL_INTERVAL_S: Final = 0.05
STALLED_CLIENT_TIMEOUT_S: Final = 60
"""How long a client may leave a batch of responses unread."""
EXPORT_WAIT_S = 1.0
"""How often a waiting call checks whether there is memory for another export."""
EXPORTER_BYTES: Final = 64 << 20
"""An export is assumed to need this much memory, plus the size of the store."""
FREE_MEMORY_DIVISOR: Final = 3
"""Further exports take at most this fraction of the free memory, because the store and the port need it too."""
FAILOVER_WAIT_FACTOR: Final = 1.5
"""How long a call waits for a leader, in units of `election_max_ms`."""
_READ_ONLY_MESSAGE: Final = (
    "cannot take a snapshot: the disk of this node is full or has lost files, so it lacks the latest writes; "
    "try another node"
)

log = logging.getLogger("danube_raft.etcd")


class SnapshotCalls:
    """The Snapshot calls of one port."""

    def __init__(self) -> None:
        self._export_lock = asyncio.Lock()
        self._call_count = 0

    def serve(self, call: Rpc, client: Client) -> None:
        """Serve Snapshot."""
        serve_coroutine(partial(self._stream_snapshot, call), call, client)

    async def _stream_snapshot(self, call: Rpc, _request: Any, client: Client) -> Any:
        """Send the database, and return the last response. As in etcd, that response has only the SHA-256."""
        has_quorum = await _catch_up_with_leader(client)
        # The permission is checked first, so that no other user can occupy the queue.
        index = (await _request_snapshot(client, 0)).requested_index
        if self._call_count >= MAX_SNAPSHOT_CALLS:
            raise server_error(Status.RESOURCE_EXHAUSTED, "too many requests")

        if not has_quorum:
            log.warning(
                "the snapshot for etcd client %s may lack acknowledged writes, because this node has no leader",
                client.host,
            )

        self._call_count += 1
        try:
            async with self._wait_for_export(client):
                return messages.SnapshotResponse(blob=await _export_and_send(client, index, call))
        finally:
            self._call_count -= 1

    @asynccontextmanager
    async def _wait_for_export(self, client: Client) -> AsyncIterator[None]:
        """Hold the export lock, or proceed without it once the spare memory suffices for all further calls."""
        has_lock = False
        has_memory = False
        while not (has_lock or has_memory):
            try:
                async with asyncio.timeout(EXPORT_WAIT_S):
                    has_lock = await self._export_lock.acquire()
            except TimeoutError:
                export_bytes = EXPORTER_BYTES + (await _read_status(client)).get("state_memory_bytes", 0)
                planned_bytes = FREE_MEMORY_DIVISOR * (self._call_count - 1) * export_bytes
                has_memory = client.link.large_reads.has_memory_for(0, planned_bytes)

        try:
            yield
        finally:
            if has_lock:
                self._export_lock.release()


async def _catch_up_with_leader(client: Client) -> bool:
    """Wait until the node has applied every acknowledged write. Returns False if it has no leader.

    Raises EtcdError if it has a leader but lags, because a healthy cluster must not return an incomplete snapshot.
    """
    failover_wait_ms = round(FAILOVER_WAIT_FACTOR * client.link.config.election_max_ms)
    barrier = READ_BARRIER._replace(timeout_ms=failover_wait_ms)
    started_at = monotonic()
    leader_seen_at = started_at

    while True:
        try:
            await client.request(barrier)
        except EtcdError as error:
            if error.code not in (NoLeader.code, Timeout.code):
                raise
            if error.code == Timeout.code or await _has_leader(client):
                if error.code == Timeout.code and not Condition.from_status(await _read_status(client)).can_vote:
                    raise server_error(Status.RESOURCE_EXHAUSTED, _READ_ONLY_MESSAGE) from None
                barrier = READ_BARRIER
                leader_seen_at = monotonic()
                if leader_seen_at - started_at >= NODE_REQUEST_TIMEOUT_MS / 1_000:
                    raise
            elif monotonic() - leader_seen_at >= failover_wait_ms / 1_000:
                return False
        else:
            return True
        await asyncio.sleep(POLL_INTERVAL_S)


async def _read_status(client: Client) -> NodeStatus:
    return parse_status(await client.request(NodeRequest(StatusOp(), user=INTERNAL_SUPERUSER)))


async def _has_leader(client: Client) -> bool:
    reply = await client.request(NodeRequest(LeadershipPollOp(), user=INTERNAL_SUPERUSER))
    return LeadershipPollOp.read_result(reply[REPLY_RESULT:]).leader_id != 0


async def _request_snapshot(client: Client, index: int) -> SnapshotTakeResult:
    """Request a snapshot that includes the entry `index`, or the applied index if it is 0."""
    try:
        reply = await client.request(NodeRequest(SnapshotTakeOp(index=index), STALE, retries_denial=False))
    except EtcdError as error:
        if error.code == NoSpace.code:
            raise server_error(Status.RESOURCE_EXHAUSTED, NO_SPACE_FOR_SNAPSHOT_MESSAGE) from None
        raise
    return SnapshotTakeOp.read_result(reply[REPLY_RESULT:])


async def _export_and_send(client: Client, index: int, call: Rpc) -> bytes:
    """Send a database that includes the entry `index`, and return its SHA-256."""
    status = await _read_status(client)
    async with AsyncExitStack() as cleanup:
        exporter = None
        if status.get("state_bytes", 0) > MAX_THREAD_EXPORT_BYTES:
            # Python starts while the node takes the snapshot.
            exporter = await cleanup.enter_async_context(_run_exporter())

        snapshot = await _await_snapshot(client, index, status.get("state_memory_bytes", 0))
        file = await _locate_file(client, snapshot)
        if snapshot.size_bytes <= MAX_THREAD_EXPORT_BYTES:
            return await _send_from_thread(file, call)
        if exporter is None:
            exporter = await cleanup.enter_async_context(_run_exporter())
        return await _send_from_child(exporter, file, call)


async def _await_snapshot(client: Client, index: int, state_bytes: int) -> SnapshotRow:
    """Wait for a snapshot that includes the entry `index`."""
    # The snapshot may have to wait for one that is already being taken.
    timeout_s = 2 * client.link.config.snapshot_timeout_ms(state_bytes) / 1_000

    with suppress(TimeoutError):
        # Unlike the poll's own timeout, this one also cancels a request in flight.
        async with asyncio.timeout(timeout_s):
            row = await SnapshotPoll(index).wait(partial(_request_snapshot, client), asyncio.sleep)
            assert row is not None
            return as_named_tuple(SnapshotRow, row)

    raise server_error(
        Status.UNAVAILABLE, f"timed out after {timeout_s:.0f} s waiting for a snapshot; see the node's log"
    )


async def _locate_file(client: Client, snapshot: SnapshotRow) -> Path:
    directory = locate_store(client.link.config.data_dir) / SNAPSHOTS_DIR
    meta = SnapshotMeta(snapshot.last_index, snapshot.last_term, 0)
    file = directory / meta.name
    if os.path.lexists(file):  # noqa: ASYNC240 -- the kv-server has just checked it, so the kernel has it cached
        return file
    return locate_snapshot(directory, meta, await _read_status(client))


async def _send_from_thread(file: Path, call: Rpc) -> bytes:
    """Convert the file in a thread, send the database, and return its SHA-256."""
    output = io.BytesIO()
    try:
        await asyncio.to_thread(export, file, output)
    except DanubeRaftError as error:
        raise _report_failed_export(file, error.message) from None

    reader = asyncio.StreamReader()
    reader.feed_data(output.getvalue())
    reader.feed_eof()
    return await _relay_to_client(reader, call)


@asynccontextmanager
async def _run_exporter() -> AsyncIterator[asyncio.subprocess.Process]:
    command = child_command("danube_raft.etcd.api.snapshot_export", str(os.getpid()))
    pipe = asyncio.subprocess.PIPE
    exporter = await asyncio.create_subprocess_exec(
        *command, env=child_environment(), stdin=pipe, stdout=pipe, stderr=pipe, limit=MAX_BATCH_BYTES
    )
    try:
        yield exporter
    finally:
        with suppress(ProcessLookupError):
            exporter.kill()
        # Waiting needs both pipes drained.
        await exporter.communicate()


async def _send_from_child(exporter: asyncio.subprocess.Process, file: Path, call: Rpc) -> bytes:
    """Have the child convert the file, send the database, and return its SHA-256."""
    assert exporter.stdin is not None
    assert exporter.stdout is not None
    exporter.stdin.write(os.fsencode(file))
    exporter.stdin.close()

    try:
        return await _relay_to_client(exporter.stdout, call)
    except asyncio.IncompleteReadError:
        _, stderr = await exporter.communicate()
        reason = stderr.decode(errors="replace").strip() or f"exit code {exporter.returncode}"
        raise _report_failed_export(file, reason) from None


def _report_failed_export(file: Path, reason: str) -> EtcdError:
    """Log the reason, and return the error for the client."""
    log.warning("cannot convert snapshot %s to etcd's format: %s", file.name, reason)
    return server_error(Status.UNAVAILABLE, "cannot convert the snapshot; see the node's log")


async def _relay_to_client(exporter_output: asyncio.StreamReader, call: Rpc) -> bytes:
    """Send the database, and return its SHA-256."""
    chunk_sent_event = asyncio.Event()
    call.exchange.on_sent = chunk_sent_event.set
    remaining_bytes = int.from_bytes(await exporter_output.readexactly(8))

    while remaining_bytes:
        batch = await exporter_output.readexactly(min(remaining_bytes, MAX_BATCH_BYTES))
        for offset in range(0, len(batch), RESPONSE_CHUNK_BYTES):
            blob = batch[offset : offset + RESPONSE_CHUNK_BYTES]
            remaining_bytes -= len(blob)
            chunk_sent_event.clear()
            call.send(messages.SnapshotResponse(remaining_bytes=remaining_bytes, blob=blob).SerializeToString())

        try:
            async with asyncio.timeout(STALLED_CLIENT_TIMEOUT_S):
                await chunk_sent_event.wait()
        except TimeoutError:
            raise server_error(
                Status.DEADLINE_EXCEEDED, f"the client did not read its responses for {STALLED_CLIENT_TIMEOUT_S} s"
            ) from None
    return await exporter_output.readexactly(SHA256_BYTES)
