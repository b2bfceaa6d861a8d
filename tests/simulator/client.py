"""A simulated client. It runs the real logic of `client/core/call.py`, one request at a time, over simulated
connections. Several clients may belong to one application and share its session.

It replaces the socket code of `client/sync/channel.py`: it gets the next message from the call, reports each send or
unreachable endpoint, passes on every reply, and waits as long as the call specifies. The workload chooses the requests.
"""

from danube_raft import errors
from danube_raft.client.core.call import Call
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.link import BYPASS_LINK_PREFIX
from danube_raft.wire.client import REPLY_REVISION, REPLY_STATUS, SESSION, unpack_replies
from tests.simulator.history import OK, REJECTED, UNCERTAIN, Operation
from tests.simulator.schedule import MS

RECONNECT_INTERVAL_US = 20 * MS
"""The pause between connection attempts."""


class Client:
    """One client of the store.

    `send_request(client, endpoint, body)` sends a request, and returns False if there is no connection. `on_complete`
    receives each completed operation.
    """

    def __init__(self, number, endpoints, scheduler, application, send_request, on_complete):
        self.number = number
        self.application = application
        self.operations = []
        self.overloaded_count = 0
        """The number of `Overloaded` responses. Most of those requests succeed on a retry."""
        self._endpoints = Endpoints(endpoints)
        self._schedule = scheduler
        self._send_request = send_request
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
        """Start an operation. The history records `recorded_args`, if given. `endpoint` restricts it to one node."""
        assert self._call is None, "the client already has an operation in flight"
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
        self._send_next_attempt_or_wait(self._timer_generation)

    def list_prefix(self, prefix, limit, consistency, timeout_ms, reverse=False):
        """Request the first page of the records under `prefix`, with at most `limit` records."""
        self.invoke("range", (prefix, limit, None, None, False, False, reverse), consistency, timeout_ms)

    def list_next_page(self, timeout_ms):
        """Request the next page of the last listing, at that listing's revision. Returns False if there is none.

        Like the real store, it uses a session read whatever the first page's consistency level, so that a lagging node
        waits.
        """
        previous_page_operation = self.operations[-1]
        prefix, limit, *_, reverse = previous_page_operation.args
        _, continue_token, revision = previous_page_operation.result[:3]
        if continue_token is not None:
            self.invoke("range", (prefix, limit, continue_token, revision, False, False, reverse), SESSION, timeout_ms)
        return continue_token is not None

    def abandon_operation(self):
        """Stop waiting for the response. The nodes are not notified."""
        assert self._call is not None
        self._complete(UNCERTAIN, (), 0)

    def receive_reply(self, body, node_id, sent_at):
        """Handle a reply that node `node_id` sent at virtual time `sent_at`."""
        call = self._call
        for reply in unpack_replies(body):
            self.overloaded_count += reply[REPLY_STATUS] == errors.Overloaded.code
            if call is None or call is not self._call:
                return
            try:
                call.receive(reply, self._now_ms())
            except errors.DanubeRaftError as error:
                self._fail(error)
                return
            if call.result is not None:
                self.application.observe_revision(reply[REPLY_REVISION])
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
        wake_at = max(round(call.wake_at * MS) + 1, self._schedule.now)
        self._schedule.at(wake_at, self._send_next_attempt_or_wait, self._timer_generation)

    def _send_next_attempt_or_wait(self, timer_generation):
        call = self._call
        if call is None or timer_generation != self._timer_generation:
            return
        if self._now_ms() >= call.canary_at:
            for link_name, body in call.next_canaries(self._now_ms()).items():
                self._send_request(self.number, link_name.removeprefix(BYPASS_LINK_PREFIX), body)
        try:
            attempt = call.next_attempt(self._now_ms())
        except errors.DanubeRaftError as error:
            self._fail(error)
            return
        if attempt is None:
            if self._now_ms() >= call.hedge_at:
                self._send_hedge(call)
            self._schedule_wakeup(call)
        else:
            self._send_attempt(self._timer_generation, attempt)

    def _send_hedge(self, call):
        hedge = call.start_hedge(self._now_ms())
        if hedge is not None and self._send_request(self.number, hedge.endpoint, hedge.body):
            self.operations[-1].attempts += 1
            call.on_hedge_sent(self._now_ms())

    def _send_attempt(self, timer_generation, attempt):
        call = self._call
        if call is None or timer_generation != self._timer_generation:
            return
        if self._send_request(self.number, attempt.endpoint, attempt.body):
            self.operations[-1].attempts += 1
            call.on_sent(self._now_ms())
            self._schedule_wakeup(call)
        elif self._now_ms() >= attempt.connect_deadline:
            call.on_unreachable(attempt.endpoint, self._now_ms())
            self._send_next_attempt_or_wait(timer_generation)
        else:
            self._schedule.after(RECONNECT_INTERVAL_US, self._send_attempt, timer_generation, attempt)

    def _fail(self, error):
        # Any error but a rejection, including a node's fatal error, leaves the outcome unknown.
        self.operations[-1].error = f"{type(error).__name__}: {error.message}"
        self._complete(REJECTED if isinstance(error, errors.Rejected) else UNCERTAIN, (), 0)

    def _complete(self, outcome, result, revision):
        self._call.close()
        if self._call.is_write:
            self.application.on_write_completed()
        self._call = None
        self._timer_generation += 1
        self._on_complete(self.operations[-1].complete(outcome, self._schedule.now, result, revision))
