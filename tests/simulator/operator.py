"""An operator that requests one membership change, trying each node in turn until the change succeeds, is rejected or
is abandoned.

The command line does the same through the store's client. Here the request is built directly, as in `bare_client.py`.
"""

from danube_raft import errors
from danube_raft.client.core.call import decode_error
from danube_raft.wire.client import R_REQUEST_ID, R_RESULT, R_STATUS, STATUS_OK, pack_request, unpack_replies
from tests.simulator.schedule import MS

ANSWER_MS = 1_000
PATIENCE_MS = 100
AGAIN_MS = 200
GIVE_UP_MS = 8_000
LATE_MS = 10_000
"""A request that was given up may still be carried out: a process of a node may have been stopped meanwhile."""
TRY_AGAIN = (
    errors.NoLeader,
    errors.MembersChanging,
    errors.Overloaded,
    errors.Timeout,
    errors.NoConnection,
    errors.Uncertain,
)


class Operator:
    """One request. `settled_at`: nothing comes of it later than that."""

    operations = ()
    overloaded = 0

    def __init__(self, number, endpoints, schedule, source, transmit, done):
        self.number = number
        self.busy = False
        self.settled_at = 0
        self._endpoints = endpoints
        self._schedule = schedule
        self._random = source
        self._transmit = transmit
        self._done = done
        self._request = ("", "")
        self._asked = 0
        self._until = 0

    @property
    def envelope(self):
        return (b"client-%d" % self.number, b"")

    def change(self, action, node):
        self.busy = True
        self._request = (action, node)
        self._until = self._schedule.now + GIVE_UP_MS * MS
        self._ask()

    def stop(self):
        self._until = 0

    def _ask(self):
        now = self._schedule.now
        if now >= self._until:
            self.busy = False
            return
        self._asked += 1
        self.settled_at = now + LATE_MS * MS
        body = pack_request("change_members", self._asked, *self._request, False, "", False, timeout_ms=ANSWER_MS)
        self._transmit(self.number, self._random.choice(self._endpoints), body)
        self._schedule.after((ANSWER_MS + PATIENCE_MS) * MS, self._ask_again, self._asked)

    def _ask_again(self, after):
        if self.busy and after == self._asked:
            self._ask()

    def reply(self, body, _node, _answered):
        for reply in unpack_replies(body):
            if self.busy and reply[R_REQUEST_ID] == self._asked:
                self._answered(reply)

    def _answered(self, reply):
        action, node = self._request
        if reply[R_STATUS] != STATUS_OK:
            error = decode_error(reply)
            if isinstance(error, TRY_AGAIN):
                self._schedule.after(AGAIN_MS * MS, self._ask_again, self._asked)
                return
            self._end(f"{action} refused")
            return
        answer = dict(reply[R_RESULT])
        if answer["done"]:
            self._end(f"{action} done")
            return
        # The leader may have chosen the node; the next one would choose another.
        self._request = (action, node or str(answer["node_id"] or ""))
        self._schedule.after(AGAIN_MS * MS, self._ask_again, self._asked)

    def _end(self, how):
        self.busy = False
        if self._asked == 1:
            self.settled_at = self._schedule.now
        self._done(how)
