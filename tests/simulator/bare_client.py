"""A client without a session, like an application that speaks the protocol over a plain REQ socket.

Each request is sent once, to one node, without a client ID or serial. Only the nodes' own deduplication prevents a
write from being applied twice when a batch is proposed again. After a timeout, the outcome is unknown.
"""

from danube_raft import errors
from danube_raft.client.core.call import decode_error
from danube_raft.wire.client import (
    R_REQUEST_ID,
    R_RESULT,
    R_REVISION,
    R_STATUS,
    STATUS_OK,
    pack_request,
    unpack_replies,
)
from tests.simulator.history import OK, REJECTED, UNCERTAIN, Operation
from tests.simulator.schedule import MS

PATIENCE_MS = 200
"""How much longer than its deadline a request is waited for."""


class BareClient:
    """One such client; it changes to the next endpoint after each operation."""

    def __init__(self, number, endpoints, schedule, transmit, ended):
        self.number = number
        self.operations = []
        self.overloaded = 0
        """How often a node said so."""
        self._endpoints = endpoints
        self._schedule = schedule
        self._transmit = transmit
        self._ended = ended
        self._waits_for = 0

    @property
    def envelope(self):
        return (b"client-%d" % self.number, b"")

    @property
    def busy(self):
        return self._waits_for != 0

    def put(self, key, value, timeout_ms):
        assert not self.busy
        self.operations.append(Operation(self.number, "put", (key, value), None, self._schedule.now))
        request_id = self._waits_for = len(self.operations)
        body = pack_request("put", request_id, key, value, timeout_ms=timeout_ms)
        endpoint = self._endpoints[request_id % len(self._endpoints)]
        if self._transmit(self.number, endpoint, body):
            self._schedule.after((timeout_ms + PATIENCE_MS) * MS, self._give_up, request_id)
        else:
            # Nothing was sent. Whoever is told goes on at once, so time must pass first.
            self._schedule.after(10 * MS, self._end, request_id, REJECTED)

    def reply(self, body, _node, _answered):
        for reply in unpack_replies(body):
            request_id = reply[R_REQUEST_ID]
            if reply[R_STATUS] == STATUS_OK:
                self._end(request_id, OK, reply[R_RESULT:], reply[R_REVISION])
                continue
            error = decode_error(reply)
            self.overloaded += isinstance(error, errors.Overloaded)
            if request_id == self._waits_for:
                self.operations[-1].error = f"{type(error).__name__}: {error.message}"
            self._end(request_id, REJECTED if isinstance(error, errors.Rejected) else UNCERTAIN)

    def _give_up(self, request_id):
        self._end(request_id, UNCERTAIN)

    def _end(self, request_id, outcome, result=(), revision=0):
        if request_id == self._waits_for:
            self._waits_for = 0
            self._ended(self.operations[-1].end(outcome, self._schedule.now, result, revision))
