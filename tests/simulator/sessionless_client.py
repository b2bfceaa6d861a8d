"""A client without a session, like an application that speaks the protocol over a plain REQ socket.

Each request is sent once, to one node, without a client ID or serial. Only the nodes' own deduplication prevents a
write from being applied twice when a batch is proposed again. After a timeout, the outcome is unknown.
"""

from danube_raft import errors
from danube_raft.client.core.call import decode_error
from danube_raft.wire.client import (
    REPLY_REQUEST_ID,
    REPLY_RESULT,
    REPLY_REVISION,
    REPLY_STATUS,
    STATUS_OK,
    pack_request,
    unpack_replies,
)
from tests.simulator.history import OK, REJECTED, UNCERTAIN, Operation
from tests.simulator.schedule import MS

RESPONSE_GRACE_MS = 200
"""How long the client waits for a response after the request's deadline."""


class SessionlessClient:
    """A client without a session. It switches to the next endpoint after each operation."""

    def __init__(self, client_number, endpoints, scheduler, send_request, on_complete):
        self.number = client_number
        self.operations = []
        self.overloaded_count = 0
        """The number of `Overloaded` responses."""
        self._endpoints = endpoints
        self._schedule = scheduler
        self._send_request = send_request
        self._on_complete = on_complete
        self._pending_request_id = 0

    @property
    def envelope(self):
        return (b"client-%d" % self.number, b"")

    @property
    def is_busy(self):
        return self._pending_request_id != 0

    def put(self, key, value, timeout_ms):
        assert not self.is_busy
        self.operations.append(Operation(self.number, "put", (key, value), None, self._schedule.now))
        request_id = self._pending_request_id = len(self.operations)
        body = pack_request("put", request_id, key, value, timeout_ms=timeout_ms)
        endpoint = self._endpoints[request_id % len(self._endpoints)]
        if self._send_request(self.number, endpoint, body):
            self._schedule.after((timeout_ms + RESPONSE_GRACE_MS) * MS, self._on_request_timeout, request_id)
        else:
            # Nothing was sent. Complete the operation later, so that virtual time advances before the next one.
            self._schedule.after(10 * MS, self._complete, request_id, REJECTED)

    def receive_reply(self, body, _node, _sent_at):
        for reply in unpack_replies(body):
            request_id = reply[REPLY_REQUEST_ID]
            if reply[REPLY_STATUS] == STATUS_OK:
                self._complete(request_id, OK, reply[REPLY_RESULT:], reply[REPLY_REVISION])
                continue
            error = decode_error(reply)
            self.overloaded_count += isinstance(error, errors.Overloaded)
            if request_id == self._pending_request_id:
                self.operations[-1].error = f"{type(error).__name__}: {error.message}"
            self._complete(request_id, REJECTED if isinstance(error, errors.Rejected) else UNCERTAIN)

    def _on_request_timeout(self, request_id):
        self._complete(request_id, UNCERTAIN)

    def _complete(self, request_id, outcome, result=(), revision=0):
        if request_id == self._pending_request_id:
            self._pending_request_id = 0
            self._on_complete(self.operations[-1].complete(outcome, self._schedule.now, result, revision))
