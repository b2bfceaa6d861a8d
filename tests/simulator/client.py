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

TRY_AGAIN_US = 20 * MS
"""Between two looks at a connection that is not there yet."""


class Client:
    """One client of the store. `transmit` takes (client, endpoint, body), and returns False if there is no connection; `ended` is
    called with every operation whose outcome is known."""

    def __init__(self, number, endpoints, schedule, program, transmit, ended):
        self.number = number
        self.program = program
        self.operations = []
        self.overloaded = 0
        """How often a node said so; most are asked again and end well."""
        self._endpoints = Endpoints(endpoints)
        self._schedule = schedule
        self._transmit = transmit
        self._ended = ended
        self._call = None
        self._step = 0

    @property
    def envelope(self):
        return (b"client-%d" % self.number, b"")

    @property
    def endpoint_count(self):
        return len(self._endpoints.addresses)

    @property
    def busy(self):
        return self._call is not None

    def begin(self, op, args, level, timeout_ms, recorded_args=None, endpoint=None):
        """Start an operation. `recorded_args` are what the checks shall see, if not `args`; `endpoint`: ask that
        node only."""
        assert self._call is None, "one operation at a time"
        recorded = args if recorded_args is None else recorded_args
        operation = Operation(self.number, op, recorded, level, self._schedule.now)
        operation.seen_before = self.program.seen
        self.operations.append(operation)
        endpoints = self._endpoints if endpoint is None else Endpoints((self._endpoints.addresses[endpoint],))
        self._call = Call(
            self.program.session,
            endpoints,
            op,
            args,
            now=self._now(),
            timeout_ms=timeout_ms,
            consistency=level,
        )
        if self._call.is_write:
            self.program.write_begun()
        self._pump(self._step)

    def list_prefix(self, prefix, limit, level, timeout_ms, reverse=False):
        """Ask for the first page of all records under `prefix`, with `limit` records at most."""
        self.begin("range", (prefix, limit, None, None, False, False, reverse), level, timeout_ms)

    def list_on(self, timeout_ms):
        """Ask for the page after the one that ended last, at its revision; False: there is none. As the store does: a node
        that is behind waits, whatever the level of the first page, and now and then it is another node."""
        page = self.operations[-1]
        prefix, limit, *_, reverse = page.args
        _, token, revision = page.result[:3]
        if token is not None:
            self.begin("range", (prefix, limit, token, revision, False, False, reverse), SESSION, timeout_ms)
        return token is not None

    def give_up(self):
        """Do not wait for an answer any longer. The nodes do not learn of it."""
        assert self._call is not None
        self._end(UNCERTAIN, (), 0)

    def reply(self, body, node, answered):
        """An answer has arrived, which `node` gave at virtual time `answered`."""
        call = self._call
        for reply in unpack_replies(body):
            self.overloaded += reply[R_STATUS] == errors.Overloaded.code
            if call is None or call is not self._call:
                return
            try:
                call.receive(reply, self._now())
            except errors.DanubeRaftError as error:
                self._failed(error)
                return
            if call.result is not None:
                self.program.saw(reply[R_REVISION])
                self.operations[-1].node, self.operations[-1].answered = node, answered
                self._end(OK, call.result, call.revision)
                return
        if call is not None:
            self._wait(call)

    # ---------------------------------------------------------------- the call

    def _now(self):
        return self._schedule.now / MS

    def _wait(self, call):
        self._step += 1
        wake_at = max(round(call.wait_until * MS) + 1, self._schedule.now)
        self._schedule.at(wake_at, self._pump, self._step)

    def _pump(self, step):
        call = self._call
        if call is None or step != self._step:
            return
        try:
            attempt = call.next_attempt(self._now())
        except errors.DanubeRaftError as error:
            self._failed(error)
            return
        if attempt is None:
            self._wait(call)
        else:
            self._try(self._step, attempt)

    def _try(self, step, attempt):
        call = self._call
        if call is None or step != self._step:
            return
        if self._transmit(self.number, attempt.endpoint, attempt.body):
            self.operations[-1].attempts += 1
            call.on_sent(self._now())
            self._wait(call)
        elif self._now() >= attempt.connect_deadline:
            call.on_unreachable(attempt.endpoint, self._now())
            self._pump(step)
        else:
            self._schedule.after(TRY_AGAIN_US, self._try, step, attempt)

    def _failed(self, error):
        # What is neither (a node that cannot go on) says nothing about the write either.
        self.operations[-1].error = f"{type(error).__name__}: {error.message}"
        self._end(REJECTED if isinstance(error, errors.Rejected) else UNCERTAIN, (), 0)

    def _end(self, outcome, result, revision):
        self._call.close()
        if self._call.is_write:
            self.program.write_ended()
        self._call = None
        self._step += 1
        self._ended(self.operations[-1].end(outcome, self._schedule.now, result, revision))
