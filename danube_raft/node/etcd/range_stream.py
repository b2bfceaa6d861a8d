"""RangeStream: a range at one revision, sent page by page. Merged, its responses equal the response of Range.

Rules:
- The next page is read only after the previous page has been sent, so a call holds one page regardless of range size.
- Only the last response has the header, `more` and `count`.
- As in etcd, sort orders other than by ascending key and revision filters are rejected. A sort target without an order
  is served in one response.
"""

from __future__ import annotations

from typing import Any

from danube_raft.grpc.call import Rpc, Status
from danube_raft.grpc.exchange import ignore
from danube_raft.node.etcd import kv, messages
from danube_raft.node.etcd.records import EtcdError, check_key, fill, span_of
from danube_raft.node.etcd.service import Ask, Client, Execution, Plan
from danube_raft.wire.client import R_RESULT, STALE


def serve(call: Rpc, client: Client) -> None:
    """Serve RangeStream."""
    call.on_message = lambda request: RangeStream(call, client, request).start()
    call.on_end = lambda: call.finish(status=Status.INTERNAL, text="grpc: the call has no message")


def _check(request: Any) -> None:
    """Raise EtcdError if the request is invalid, or has an option that etcd does not stream."""
    check_key(request.key)
    kv.check_order(request)
    order, target = request.sort_order, request.sort_target
    if order == kv.DESCEND or (order and target):
        raise EtcdError(Status.UNIMPLEMENTED, "RangeStream does not support custom sort orders")
    if (
        request.min_mod_revision or request.max_mod_revision or request.min_create_revision or request.max_create_revision
    ):  # fmt: skip
        raise EtcdError(Status.UNIMPLEMENTED, "RangeStream does not support revision filters")


def _range(request: Any) -> Plan:
    """Serve a Range request, and return its response as a message."""
    response = yield from kv.find(request)
    return messages.RangeResponse.FromString(response.SerializeToString())


class RangeStream:
    """One call. Each of its plans returns the next response."""

    def __init__(self, call: Rpc, client: Client, request: Any) -> None:
        self._call = call
        self._client = client
        self._request = request
        self._summary: Any = None
        """A RangeResponse with the header and the count of the whole range."""
        self._token: Any = None
        """Where the next page starts."""
        self._sent = 0
        """Records in the responses so far."""
        self._reading: Execution | None = None
        self._is_waiting = False
        """Whether the last response is still waiting to be sent. No plan runs in the meantime."""

    def start(self) -> None:
        """Read the first page."""
        call, exchange = self._call, self._call.exchange
        call.on_message = call.on_end = ignore
        exchange.is_working = True
        exchange.on_sent, exchange.on_close = self._continue, self._closed
        self._reading = self._client.run(self._first(), self._send, self._fail)

    def _first(self) -> Plan:
        request = self._request
        _check(request)
        if request.count_only or request.sort_target or not request.range_end:
            return messages.RangeStreamResponse(range_response=(yield from _range(request)))
        # A Range for one key checks the request, meets its consistency level, and counts the keys.
        probe = messages.RangeRequest()
        probe.CopyFrom(request)
        probe.limit, probe.keys_only = 1, True
        self._summary = yield from _range(probe)
        if request.revision <= 0:
            request.revision = self._summary.header.revision
        return (yield from self._page())

    def _page(self) -> Plan:
        request, summary = self._request, self._summary
        wanted = min(request.limit, summary.count) if request.limit > 0 else summary.count
        answer = messages.RangeStreamResponse()
        found = answer.range_response
        if wanted:
            page = b"", wanted - self._sent, self._token, request.revision, request.keys_only, False, False
            reply = yield Ask("range", (*page, *span_of(request)), STALE)
            records, self._token, *_ = reply[R_RESULT:]
            self._sent += len(records)
            for record in records:
                fill(found.kvs.add(), record)
        if self._token is None or self._sent == wanted:
            found.header.CopyFrom(summary.header)
            found.count, found.more = summary.count, self._sent < summary.count
        return answer

    def _send(self, answer: Any) -> None:
        self._reading = None
        if answer.range_response.HasField("header") or self._call.exchange.is_over:
            self._call.finish(answer.SerializeToString())
        else:
            self._is_waiting = True
            self._call.send(answer.SerializeToString())

    def _continue(self) -> None:
        if self._is_waiting:
            self._is_waiting = False
            self._reading = self._client.run(self._page(), self._send, self._fail)

    def _fail(self, refusal: EtcdError) -> None:
        self._reading = None
        self._call.finish(status=refusal.status, text=refusal.text)

    def _closed(self) -> None:
        """Handle the closing of the call, which counts against its connection's limit until `finish`."""
        if self._is_waiting:
            self._call.finish()
        elif self._reading is not None:
            self._reading.give_up()
