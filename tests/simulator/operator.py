"""An operator that requests one membership change, trying each node in turn until the change succeeds, is rejected or
is abandoned.

The command line does the same through the store's client. Here the request is built directly, as in
`sessionless_client.py`.
"""

from danube_raft import errors
from danube_raft.client.core.call import decode_error
from danube_raft.wire.client import (
    REPLY_REQUEST_ID,
    REPLY_RESULT,
    REPLY_STATUS,
    STATUS_OK,
    pack_request,
    unpack_replies,
)
from tests.simulator.schedule import MS

REQUEST_TIMEOUT_MS = 1_000
RESPONSE_GRACE_MS = 100
RETRY_DELAY_MS = 200
TOTAL_TIMEOUT_MS = 8_000
ABANDONED_REQUEST_LIFETIME_MS = 10_000
"""How long an abandoned request may still take effect, for example because it is queued at a paused process."""
RETRYABLE_ERRORS = (
    errors.NoLeader,
    errors.MembersChanging,
    errors.Overloaded,
    errors.Timeout,
    errors.NoConnection,
    errors.Uncertain,
)


class Operator:
    """Requests one membership change.

    After the virtual time `last_attempt_expires_at`, no attempt can take effect any more.
    """

    operations = ()
    overloaded_count = 0

    def __init__(self, client_number, endpoints, scheduler, rng, send_request, on_complete):
        self.number = client_number
        self.is_busy = False
        self.last_attempt_expires_at = 0
        self._endpoints = endpoints
        self._schedule = scheduler
        self._rng = rng
        self._send_request = send_request
        self._on_complete = on_complete
        self._action_and_target = ("", "")
        self._attempt_count = 0
        self._deadline = 0

    @property
    def envelope(self):
        return (b"client-%d" % self.number, b"")

    def request_change(self, action, node):
        self.is_busy = True
        self._action_and_target = (action, node)
        self._deadline = self._schedule.now + TOTAL_TIMEOUT_MS * MS
        self._send_attempt()

    def stop(self):
        self._deadline = 0

    def _send_attempt(self):
        now = self._schedule.now
        if now >= self._deadline:
            self.is_busy = False
            return
        self._attempt_count += 1
        self.last_attempt_expires_at = now + ABANDONED_REQUEST_LIFETIME_MS * MS
        body = pack_request(
            "change_members",
            self._attempt_count,
            *self._action_and_target,
            False,
            "",
            False,
            timeout_ms=REQUEST_TIMEOUT_MS,
        )
        self._send_request(self.number, self._rng.choice(self._endpoints), body)
        self._schedule.after((REQUEST_TIMEOUT_MS + RESPONSE_GRACE_MS) * MS, self._retry, self._attempt_count)

    def _retry(self, attempt_number):
        if self.is_busy and attempt_number == self._attempt_count:
            self._send_attempt()

    def receive_reply(self, body, _node, _sent_at):
        for reply in unpack_replies(body):
            if self.is_busy and reply[REPLY_REQUEST_ID] == self._attempt_count:
                self._handle_reply(reply)

    def _handle_reply(self, reply):
        action, node = self._action_and_target
        if reply[REPLY_STATUS] != STATUS_OK:
            error = decode_error(reply)
            if isinstance(error, RETRYABLE_ERRORS):
                self._schedule.after(RETRY_DELAY_MS * MS, self._retry, self._attempt_count)
                return
            self._complete(f"{action} rejected")
            return
        response = dict(reply[REPLY_RESULT])
        if response["done"]:
            self._complete(f"{action} done")
            return
        # Pin the node that the leader chose, because the next leader might choose another.
        self._action_and_target = (action, node or str(response["node_id"] or ""))
        self._schedule.after(RETRY_DELAY_MS * MS, self._retry, self._attempt_count)

    def _complete(self, outcome):
        self.is_busy = False
        if self._attempt_count == 1:
            self.last_attempt_expires_at = self._schedule.now
        self._on_complete(outcome)
