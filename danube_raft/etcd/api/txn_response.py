"""The response to a Txn, from the node's result of each step."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from danube_raft.etcd.api import messages
from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.etcd.api.records import fill_key_value
from danube_raft.etcd.files.protobuf_records import CHUNK_BYTES
from danube_raft.wire.codec import WireArray
from danube_raft.wire.key_operations import DeleteOp
from danube_raft.wire.records import KEY, VALUE, WireRecord
from danube_raft.wire.transactions import (
    STEP_NAME,
    TXN,
    DeleteRangeStep,
    GetStep,
    PutStep,
    RangeStep,
    TxnOp,
    TxnResult,
    parse_nested_txn,
)

_GET: Final = GetStep.declaration.name
_PUT: Final = PutStep.declaration.name
_RANGE: Final = RangeStep.declaration.name
_DELETE: Final = DeleteOp.declaration.name


class ResponseBuilder:
    """Fills the responses to the operations. As in etcd, those before the first change report the previous revision."""

    def __init__(self, revision: int) -> None:
        self._revision = revision
        self._headers_before_first_write: list[Any] | None = []
        """The headers of the operations so far; None: an operation has changed a key."""

    def fill(self, txn_response: Any, request: Any, transaction: TxnOp, result: TxnResult) -> ChunkedMessage | None:
        """Fill the response to one transaction, which may be nested. `transaction` is the translation of `request`.

        Long lists of records are left out. If there are any, the result is the complete response.
        """
        chunked_by_position: dict[int, ChunkedMessage] = {}
        txn_response.succeeded = result.succeeded
        txn_response.header.SetInParent()
        operations = request.success if result.succeeded else request.failure
        steps = transaction.then if result.succeeded else transaction.else_
        add_response = txn_response.responses.add

        for position, (step, step_result) in enumerate(zip(steps, result.step_results or (), strict=True)):
            name = step[STEP_NAME]
            response = add_response()
            chunked = None
            if name == _GET:
                self._fill_get(response.response_range, *step_result)
            elif name == _PUT:
                self._fill_put(response.response_put, *step_result)
            elif name == _RANGE:
                chunked = self._fill_range(response.response_range, operations[position].request_range, step_result)
            elif name == TXN:
                nested_request = operations[position].request_txn
                nested_result = TxnOp.read_result(step_result)
                chunked = self.fill(response.response_txn, nested_request, parse_nested_txn(step), nested_result)
            else:
                chunked = self._fill_delete(response.response_delete_range, name, step_result)

            if chunked is not None:
                kind = response.WhichOneof("response")
                chunked_by_position[position] = ChunkedMessage(messages.ResponseOp(), kind, (chunked,))

        if not chunked_by_position:
            return None
        elements = [
            chunked_by_position.get(position) or ChunkedMessage(response)
            for position, response in enumerate(txn_response.responses)
        ]
        return ChunkedMessage(messages.TxnResponse(header={}, succeeded=result.succeeded), "responses", elements)

    def _fill_get(self, response: Any, record: WireRecord | None) -> None:
        self._set_revision(response.header, has_changed_key=False)
        if record is not None:
            response.count = 1
            fill_key_value(response.kvs.add(), record)

    def _fill_put(self, response: Any, _mod_revision: int, _version: int, previous: WireRecord | None) -> None:
        self._set_revision(response.header, has_changed_key=True)
        if previous is not None:
            fill_key_value(response.prev_kv, previous)

    def _fill_delete(self, response: Any, step_name: str, step_result: WireArray) -> ChunkedMessage | None:
        chunked = None
        if step_name == _DELETE:
            key_result = DeleteOp.read_result(step_result)
            response.deleted = key_result.removed_count
            if key_result.previous is not None:
                fill_key_value(response.prev_kvs.add(), key_result.previous)
        else:
            range_result = DeleteRangeStep.read_result(step_result)
            response.deleted = range_result.removed_count
            chunked = _fill_records(response, "prev_kvs", range_result.previous_records or ())
        self._set_revision(response.header, has_changed_key=response.deleted > 0)
        return chunked

    def _fill_range(self, response: Any, request: Any, step_result: WireArray) -> ChunkedMessage | None:
        result = RangeStep.read_result(step_result)
        self._set_revision(response.header, has_changed_key=False)
        response.count = result.total
        response.more = result.has_more and not request.count_only
        return _fill_records(response, "kvs", () if request.count_only else result.records)

    def _set_revision(self, header: Any, has_changed_key: bool) -> None:
        header.revision = self._revision
        if self._headers_before_first_write is None:
            return
        if has_changed_key:
            for earlier_header in self._headers_before_first_write:
                earlier_header.revision = self._revision - 1
            self._headers_before_first_write = None
        else:
            self._headers_before_first_write.append(header)


def _fill_records(response: Any, field_name: str, records: Sequence[WireRecord]) -> ChunkedMessage | None:
    """Add the records to a response or, if they are a long list, return the response with the records in chunks."""
    if len(records) > 1 and sum([len(record[KEY]) + len(record[VALUE] or b"") for record in records]) > CHUNK_BYTES:
        chunked = ChunkedMessage(response, field_name)
        chunked.add_records(records)
        return chunked
    for record in records:
        fill_key_value(getattr(response, field_name).add(), record)
    return None
