"""Clients whose retries do not change with the product. Each performs one put, and has the interface of `Client`."""

from itertools import cycle

from danube_raft import errors
from danube_raft.client.core.call import decode_error
from danube_raft.wire import client as wire
from danube_raft.wire import codec
from tests.simulator.history import OK, PENDING, REJECTED, UNCERTAIN, Operation
from tests.simulator.schedule import MS, SECOND

DEADLINE_MARGIN_MS = 50
MIN_BACKOFF_US, MAX_BACKOFF_US = 10 * MS, 500 * MS


class SendOnceClient:
    """Sends the put to its first endpoint, and waits until the deadline."""

    def __init__(self, number, endpoints, scheduler, application, send_request, on_complete):
        self.number = number
        self.envelope = (b"client-%d" % number, b"")
        self.operations = []
        self._endpoints = cycle(endpoints)
        self._schedule = scheduler
        self._session = application.session
        self._send_request = send_request
        self._on_complete = on_complete
        self._serial, self._token = self._session.begin_write(), self._session.token
        self._deadline = self._request_id = self._rejection_count = 0

    def invoke(self, op, args, consistency, timeout_ms):
        self.operations.append(Operation(self.number, op, args, consistency, self._schedule.now))
        self._deadline = self._schedule.now + timeout_ms * MS
        self._schedule.at(self._deadline, self._fail)
        self._send_attempt()

    def receive_reply(self, body, _node_id, _sent_at):
        for reply in wire.unpack_replies(body):
            if reply[wire.REPLY_STATUS] == wire.STATUS_OK:
                self._session.observe(reply[wire.REPLY_CLUSTER_ID], reply[wire.REPLY_REVISION])
                self._complete(OK, reply[wire.REPLY_RESULT :], reply[wire.REPLY_REVISION])
                return
            error = decode_error(reply)
            self.operations[0].error = f"{type(error).__name__}: {error.message}"
            self._rejection_count += isinstance(error, errors.Rejected)
            if reply[wire.REPLY_REQUEST_ID] == self._request_id:
                self._on_attempt_failed()

    def _send_attempt(self):
        put, session = self.operations[0], self._session
        self._request_id = session.next_request_id()
        timeout_ms = max(1, (self._deadline - self._schedule.now) // MS - DEADLINE_MARGIN_MS)
        header = (wire.VERSION, put.kind, self._request_id, timeout_ms, None, self._token)
        body = codec.pack((*header, session.client_id, self._serial, session.low_water, *put.args))
        if self._send_request(self.number, next(self._endpoints), body):
            put.attempts += 1
        else:
            self._on_attempt_failed()

    def _on_attempt_failed(self):
        self._fail()

    def _fail(self):
        self._complete(REJECTED if self._rejection_count == self.operations[0].attempts else UNCERTAIN)

    def _complete(self, outcome, result=(), revision=0):
        if self.operations[0].outcome == PENDING:
            self._session.end_write(self._serial)
            self._on_complete(self.operations[0].complete(outcome, self._schedule.now, result, revision))


class RepeatingClient(SendOnceClient):
    """Like releases up to 0.7.0, sends the put to the next endpoint after a second, or after an error and a backoff."""

    _backoff_us = MIN_BACKOFF_US

    def _send_attempt(self):
        super()._send_attempt()
        self._schedule.after(SECOND, self._retry, self._request_id)

    def _on_attempt_failed(self):
        self._schedule.after(
            round(self._backoff_us * self._session.random.uniform(0.5, 1)), self._retry, self._request_id
        )
        self._backoff_us = min(2 * self._backoff_us, MAX_BACKOFF_US)

    def _retry(self, request_id):
        if request_id == self._request_id and self.operations[0].outcome == PENDING:
            self._send_attempt()
