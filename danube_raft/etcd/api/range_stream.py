"""RangeStream: a range at one revision, sent page by page. Merged, its responses equal the response of Range.

Rules:
- The next page is read only after the previous page has been sent, so a call holds one page regardless of range size.
- Each page waits for memory (`flow/large_read_queue.py`), and holds it until it has been sent. Pages are small,
  because an application may leave a stream unread while it waits for another.
- Only the last response has the header, `more` and `count`.
- As in etcd, sort orders other than by ascending key and revision filters are rejected. A sort target without an order
  is served in one response.
"""

from __future__ import annotations

from typing import Any, Final

from danube_raft.etcd.api import kv, messages
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.execution import Execution
from danube_raft.etcd.api.flow import large_read_queue
from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.etcd.api.flow.large_read_queue import SHORT_READ, LargeRead, LargeResult, WaitForMemory
from danube_raft.etcd.api.procedure import NodeRequest, Procedure
from danube_raft.etcd.api.records import EtcdError, check_key, fill_key_value, key_range
from danube_raft.etcd.grpc.call import Rpc, Status
from danube_raft.etcd.grpc.exchange import ignore
from danube_raft.wire.client import REPLY_RESULT, STALE
from danube_raft.wire.key_operations import RangeOp

FIRST_PAGE_RECORDS: Final = 10
"""As in etcd. The size of each page determines the number of records in the next."""


def serve(call: Rpc, client: Client) -> None:
    """Serve RangeStream."""
    call.on_message = lambda request: RangeStream(call, client, request).start()
    call.on_end = lambda: call.finish(status=Status.INTERNAL, text="grpc: the call has no message")


def _check_request(request: Any) -> None:
    """Raise EtcdError if the request is invalid, or has an option that etcd does not stream."""
    check_key(request.key)
    kv.check_sort_options(request)
    sort_order = request.sort_order
    sort_target = request.sort_target
    if sort_order == kv.SORT_DESCENDING or (sort_order and sort_target):
        raise EtcdError(Status.UNIMPLEMENTED, "RangeStream does not support custom sort orders")
    if kv.has_filters(request):
        raise EtcdError(Status.UNIMPLEMENTED, "RangeStream does not support revision filters")


class RangeStream:
    """One call. Each of its procedures returns the next response."""

    def __init__(self, call: Rpc, client: Client, request: Any) -> None:
        self._call = call
        self._client = client._replace(deadline=call.exchange.deadline)
        self._request = request

        self._header_and_count_response: Any = None
        """A RangeResponse with the header and the count of the whole range."""
        self._page_token: bytes | None = None
        """Where the next page starts."""
        self._sent_record_count = 0
        """Records in the responses so far."""
        self._page_records = FIRST_PAGE_RECORDS

        self._running_page_read: Execution | None = None
        self._unsent_page: LargeRead | None = None
        """The last response, while it waits to be sent. No procedure runs in the meantime."""

    def start(self) -> None:
        """Read the first page."""
        call = self._call
        exchange = self._call.exchange
        call.on_message = ignore
        call.on_end = ignore
        exchange.is_working = True
        exchange.on_sent = self._on_page_sent
        exchange.on_close = self._on_close
        self._running_page_read = self._client.run(self._read_first_page(), self._send, self._fail, exchange)

    def _read_first_page(self) -> Procedure:
        request = self._request
        _check_request(request)
        if request.count_only or request.sort_target or not request.range_end:
            response = yield from kv.read_range(request)
            element = response if isinstance(response, ChunkedMessage) else ChunkedMessage(response)
            return ChunkedMessage(messages.RangeStreamResponse(), "range_response", (element,))

        # A Range for one key checks the request, meets its consistency level, and counts the keys.
        count_request = messages.RangeRequest()
        count_request.CopyFrom(request)
        count_request.limit = 1
        count_request.keys_only = True
        self._header_and_count_response = (yield from kv.read_range(count_request)).summary
        if request.revision <= 0:
            request.revision = self._header_and_count_response.header.revision
        return (yield from self._read_page())

    def _read_page(self) -> Procedure:
        request = self._request
        header_and_count = self._header_and_count_response
        total_records = min(request.limit, header_and_count.count) if request.limit > 0 else header_and_count.count
        response = messages.RangeStreamResponse()
        range_response = response.range_response

        if total_records:
            start, end = key_range(request)
            range_op = RangeOp(
                start=start,
                end=end,
                limit=min(self._page_records, total_records - self._sent_record_count),
                token=self._page_token,
                revision=request.revision,
                keys_only=request.keys_only,
            )
            yield WaitForMemory(SHORT_READ)
            page = range_op.read_result((yield NodeRequest(range_op, STALE))[REPLY_RESULT:])
            self._page_token = page.token
            self._sent_record_count += len(page.records)
            for record in page.records:
                fill_key_value(range_response.kvs.add(), record)

        if self._page_token is None or self._sent_record_count == total_records:
            range_response.header.CopyFrom(header_and_count.header)
            range_response.count = header_and_count.count
            range_response.more = self._sent_record_count < header_and_count.count
        return response

    def _send(self, result: Any) -> None:
        self._running_page_read = None
        response, read = result if type(result) is LargeResult else (result, None)
        is_last = isinstance(response, ChunkedMessage) or response.range_response.HasField("header")
        if is_last or self._call.exchange.is_finished:
            self._client.link.large_reads.send(self._call, result)
            return

        assert read is not None
        data = response.SerializeToString()
        record_count = len(response.range_response.kvs)
        self._page_records = max(1, record_count * large_read_queue.SMALL_READ_BYTES * 3 // 4 // len(data))

        self._unsent_page = read
        read.queue.hold_unsent(read, len(data))
        self._call.send(data)

    def _on_page_sent(self) -> None:
        if (page := self._unsent_page) is not None:
            self._unsent_page = None
            page.release()
            self._running_page_read = self._client.run(self._read_page(), self._send, self._fail, self._call.exchange)

    def _fail(self, error: EtcdError) -> None:
        self._running_page_read = None
        self._call.finish(status=error.status, text=error.text)

    def _on_close(self) -> None:
        """Handle the closing of the call, which counts against its connection's limit until `finish`."""
        if self._unsent_page is not None:
            self._unsent_page.release()
            self._call.finish()
        elif self._running_page_read is not None:
            self._running_page_read.cancel()
