"""A simulated client. It runs the real logic of `client/core/call.py`, one request at a time, over simulated
connections. Several clients may belong to one application and share its session.

It replaces the socket code of `client/sync/channel.py`: it gets the next message from the call, reports each send or
unreachable endpoint, passes on every reply, and waits as long as the call specifies. The workload chooses the requests.
"""

from danube_raft import errors
from danube_raft.client.core.call import Call
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.wire.client import R_REVISION, R_STATUS, SESSION, unpack_replies
from tests.simulator.history import OK, REJECTED, UNCERTAIN, Operation
from tests.simulator.schedule import MS

RECONNECT_US = 20 * MS
"""Between two looks at a connection that is not there yet."""


class Client:
    """One client of the store. `transmit` takes (client, endpoint, body), and returns False if there is no connection; `on_complete` is
    called with every operation whose outcome is known."""

    def __init__(self, number, endpoints, schedule, application, transmit, on_complete):
        self.number = number
        self.application = application
        self.operations = []
        self.overloaded_count = 0
        """How often a node said so; most are asked again and end well."""
        self._endpoints = Endpoints(endpoints)
        self._schedule = schedule
        self._transmit = transmit
        self._on_complete = on_complete
        self._call = None
        self._timer_generation = 0

    @property
    def envelope(self):
        return (b"client-%d" % self.number, b"")

    @property
    def endpoint_count(self):
        return len(self._endpoints.addresses)

    @property
    def is_busy(self):
        return self._call is not None

    def invoke(self, op, args, consistency, timeout_ms, recorded_args=None, endpoint=None):
        """Start an operation. `recorded_args` are what the checks shall see, if not `args`; `endpoint`: ask that
        node only."""
        assert self._call is None, "one operation at a time"
        history_args = args if recorded_args is None else recorded_args
        operation = Operation(self.number, op, history_args, consistency, self._schedule.now)
        operation.seen_revision = self.application.seen_revision
        self.operations.append(operation)
        endpoints = self._endpoints if endpoint is None else Endpoints((self._endpoints.addresses[endpoint],))
        self._call = Call(
            self.application.session,
            endpoints,
            op,
            args,
            now=self._now_ms(),
            timeout_ms=timeout_ms,
            consistency=consistency,
        )
        if self._call.is_write:
            self.application.on_write_started()
        self._advance_call(self._timer_generation)

    def list_prefix(self, prefix, limit, consistency, timeout_ms, reverse=False):
        """Ask for the first page of all records under `prefix`, with `limit` records at most."""
        self.invoke("range", (prefix, limit, None, None, False, False, reverse), consistency, timeout_ms)

    def list_next_page(self, timeout_ms):
        """Ask for the page after the one that ended last, at its revision; False: there is none. As the store does: a node
        that is behind waits, whatever the level of the first page, and now and then it is another node."""
        page = self.operations[-1]
        prefix, limit, *_, reverse = page.args
        _, token, revision = page.result[:3]
        if token is not None:
            self.invoke("range", (prefix, limit, token, revision, False, False, reverse), SESSION, timeout_ms)
        return token is not None

    def abandon_operation(self):
        """Do not wait for an answer any longer. The nodes do not learn of it."""
        assert self._call is not None
        self._complete(UNCERTAIN, (), 0)

    def receive_reply(self, body, node_id, sent_at):
        """An answer has arrived, which `node` gave at virtual time `answered`."""
        call = self._call
        for reply in unpack_replies(body):
            self.overloaded_count += reply[R_STATUS] == errors.Overloaded.code
            if call is None or call is not self._call:
                return
            try:
                call.receive(reply, self._now_ms())
            except errors.DanubeRaftError as error:
                self._fail(error)
                return
            if call.result is not None:
                self.application.observe_revision(reply[R_REVISION])
                self.operations[-1].node_id, self.operations[-1].responded_at = node_id, sent_at
                self._complete(OK, call.result, call.revision)
                return
        if call is not None:
            self._schedule_wakeup(call)

    # ---------------------------------------------------------------- the call

    def _now_ms(self):
        return self._schedule.now / MS

    def _schedule_wakeup(self, call):
        self._timer_generation += 1
        wake_at = max(round(call.wait_until * MS) + 1, self._schedule.now)
        self._schedule.at(wake_at, self._advance_call, self._timer_generation)

    def _advance_call(self, generation):
        call = self._call
        if call is None or generation != self._timer_generation:
            return
        try:
            attempt = call.next_attempt(self._now_ms())
        except errors.DanubeRaftError as error:
            self._fail(error)
            return
        if attempt is None:
            self._schedule_wakeup(call)
        else:
            self._send_attempt(self._timer_generation, attempt)

    def _send_attempt(self, generation, attempt):
        call = self._call
        if call is None or generation != self._timer_generation:
            return
        if self._transmit(self.number, attempt.endpoint, attempt.body):
            self.operations[-1].attempts += 1
            call.on_sent(self._now_ms())
            self._schedule_wakeup(call)
        elif self._now_ms() >= attempt.connect_deadline:
            call.on_unreachable(attempt.endpoint, self._now_ms())
            self._advance_call(generation)
        else:
            self._schedule.after(RECONNECT_US, self._send_attempt, generation, attempt)

    def _fail(self, error):
        # What is neither (a node that cannot go on) says nothing about the write either.
        self.operations[-1].error = f"{type(error).__name__}: {error.message}"
        self._complete(REJECTED if isinstance(error, errors.Rejected) else UNCERTAIN, (), 0)

    def _complete(self, outcome, result, revision):
        self._call.close()
        if self._call.is_write:
            self.application.on_write_completed()
        self._call = None
        self._timer_generation += 1
        self._on_complete(self.operations[-1].complete(outcome, self._schedule.now, result, revision))
