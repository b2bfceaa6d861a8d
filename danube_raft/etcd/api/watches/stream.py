"""The Watch service: any number of watches on one call.

`range_watch.py` implements a single watch, and `progress.py` the progress responses.

Clients match each `created` to its request by order. The node may respond in another order, because it serves the
watches of a call on several connections and because a watch may need a retry. So the responses to create and cancel
requests wait in one queue.

As in etcd, a compacted watch keeps its id until the client cancels it.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from typing import Any, Final

from danube_raft.etcd.api import messages
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.records import HEADER_IDS
from danube_raft.etcd.api.watches.encoding import encode_header
from danube_raft.etcd.api.watches.progress import ProgressNotifier
from danube_raft.etcd.api.watches.range_watch import NO_WATCH_ID, RangeWatch, rejection_fields
from danube_raft.etcd.api.watches.shares import find_user
from danube_raft.etcd.api.watches.starts import start_limiter_for_link
from danube_raft.etcd.grpc.call import TOO_MANY_REQUESTS, GrpcCall, Rpc, Status
from danube_raft.etcd.grpc.exchange import ignore
from danube_raft.kv.watches import LARGE_EVENT_BYTES
from danube_raft.wire.watch_operations import WatchCancelOp

MAX_CANCELS_IN_FLIGHT: Final = 10_000
"""The watches of a closed call are canceled in batches, because the requests of other clients wait behind them.

A client that reconnects must not create watches faster than its old ones are canceled, or a full node refuses them."""
MAX_QUEUED_RESPONSES: Final = 40_000
"""Create and cancel requests of one call that await their response, beyond one per watch. One more fails the call."""
RESTART_INTERVAL_S = 0.5
"""Interval at which a call retries its paused watches, because other connections may have made room."""
GO_CLIENT_HEADER: Final = "client-api-version"
"""The metadata that etcd's Go client adds to every call."""


class WatchStream:
    """The watches of one call."""

    def __init__(self, call: Rpc, client: Client) -> None:
        self.client = client
        self.call = call
        self.buffers = client.link.large_reads.buffers
        self.connection_id = call.exchange.connection.id
        self.share_holder = find_user(client, self.connection_id)
        self.is_closed = False
        self.start_limiter = start_limiter_for_link(client.link)
        self.watches_by_id: dict[int, RangeWatch] = {}
        self.compacted_ids: set[int] = set()
        """Only the id of a compacted watch is kept, because the node does not count the watch's memory."""
        self.watches_awaiting_credit: set[RangeWatch] = set()
        """The watches whose events the client has not read yet."""
        self.paused_watches: OrderedDict[RangeWatch, float] = OrderedDict()
        """With the size of the events that each has dropped. The first restarts when the client has read all
        responses, when another has started, and periodically."""
        self.has_unread_responses = False
        """Whether responses are queued because the client has not read them."""
        self._can_client_resume = GO_CLIENT_HEADER in call.exchange.headers.fields
        """Whether the client is known to resume its watches when the call fails."""

        self._next_id = 0
        self._restart_timer: asyncio.TimerHandle | None = None
        self._response_queue: deque[RangeWatch | dict[str, Any]] = deque()
        """In the order of the requests: watches that have not sent `created`, and the fields of other responses."""
        self._progress_notifier = ProgressNotifier(self)

    def open(self) -> None:
        """Start to serve the call."""
        call = self.call
        call.on_message = self.on_request
        # No `on_end`: some clients close their half of the call at once, and continue to read.
        call.exchange.on_close = self.close
        call.exchange.on_sent = self.on_drained
        call.open()

    def can_resume_exactly(self, compaction_revision: int) -> bool:
        """Whether the Go client could move all watches to a new call without an error or an extra event.

        A client with a token first logs in again, and closes its watches if that fails.
        """
        if self.compacted_ids or "token" in self.call.exchange.headers.fields:
            return False
        return all(
            watch.resume_revision > compaction_revision or not watch.was_create_response_sent
            for watch in self.watches_by_id.values()
        )

    def on_request(self, request: Any) -> None:
        """Process a request of the client."""
        kind = request.WhichOneof("request_union")
        if len(self._response_queue) >= MAX_QUEUED_RESPONSES + len(self.watches_by_id) + len(self.compacted_ids):
            self.close()
            self.call.finish(status=Status.RESOURCE_EXHAUSTED, text=TOO_MANY_REQUESTS)
        elif kind == "create_request":
            self._create(request.create_request)
        elif kind == "cancel_request":
            self._cancel(request.cancel_request.watch_id)
        elif kind == "progress_request":
            self._progress_notifier.request()
        self.send_queued_responses()

    def _create(self, request: Any) -> None:
        # The Go client resumes with a start revision, and awaits each response. So at most one watch of a call waits.
        may_be_resumed = self._can_client_resume and request.start_revision > 0 and not self._response_queue
        if reason := self._reason_to_reject(request, may_be_resumed):
            self._response_queue.append(rejection_fields(reason))
            return
        watch = RangeWatch(self, request.watch_id or self._allocate_id(), request, may_be_resumed)
        self.watches_by_id[watch.id] = watch
        self.start_limiter.shares.count(self.share_holder, 1)
        self._response_queue.append(watch)
        if request.progress_notify:
            self._progress_notifier.subscribe(watch)
        watch.start()

    def _reason_to_reject(self, request: Any, may_be_resumed: bool) -> str:
        """The checks are in etcd's order. Returns an empty string for a valid request."""
        if request.start_revision < 0:
            return "etcdserver: mvcc: required revision has been compacted"
        if request.range_end not in (b"", b"\0") and request.range_end <= request.key:
            return "mvcc: watcher range is empty"
        if request.watch_id and self._is_in_use(request.watch_id):
            return "mvcc: duplicate watch ID provided on the WatchStream"
        if not (may_be_resumed or self.start_limiter.shares.can_add_watch(self.share_holder)):
            return TOO_MANY_REQUESTS
        return ""

    def _is_in_use(self, watch_id: int) -> bool:
        return watch_id in self.watches_by_id or watch_id in self.compacted_ids

    def _allocate_id(self) -> int:
        while self._is_in_use(self._next_id):
            self._next_id += 1
        watch_id = self._next_id
        self._next_id += 1
        return watch_id

    def _cancel(self, watch_id: int) -> None:
        if watch_id in self.watches_by_id:
            self.remove(self.watches_by_id[watch_id])
        elif watch_id in self.compacted_ids:
            self.compacted_ids.remove(watch_id)
            self.start_limiter.shares.count(self.share_holder, -1)
        else:
            return
        self._response_queue.append({"watch_id": watch_id, "canceled": True})

    def send_queued_responses(self) -> None:
        """Send the queued responses, up to the first watch that still waits for the node."""
        queue = self._response_queue
        while queue:
            head = queue[0]
            if isinstance(head, dict):
                queue.popleft()
                self.send(**head)
            elif head.can_send_create_response:
                queue.popleft()
                head.send_create_response()
            else:
                return

    def send(self, revision: int | None = None, watch_id: int = NO_WATCH_ID, **fields: Any) -> None:
        """Send a response whose header has `revision`, by default the newest revision that the node has reported."""
        body = messages.WatchResponse(watch_id=watch_id, **fields).SerializeToString()
        self.write(self.client.link.revision if revision is None else revision, body)

    def write(self, revision: int, *parts: bytes) -> None:
        """Send a response that consists of a header with `revision`, and of these serialized parts."""
        link = self.client.link
        self.has_unread_responses = True
        cluster_id = HEADER_IDS.cluster_id or link.cluster_id
        member_id = HEADER_IDS.member_id or link.node_id
        parts = encode_header(cluster_id, member_id, link.term, revision), *parts
        if len(parts[-1]) > LARGE_EVENT_BYTES and isinstance(self.call, GrpcCall):
            self.call.send_shared(b"".join(parts[:-1]), parts[-1])
        else:
            self.call.send(b"".join(parts))

    def remove(self, watch: RangeWatch) -> None:
        """Close a watch and free its id."""
        watch.close()
        if self.watches_by_id.pop(watch.id, None) is not None:
            self.start_limiter.shares.count(self.share_holder, -1)
        self.watches_awaiting_credit.discard(watch)
        self.paused_watches.pop(watch, None)
        self._progress_notifier.unsubscribe(watch)

    def keep_only_id(self, watch: RangeWatch) -> None:
        """Close a compacted watch. Its id stays in use, and counts towards the limit."""
        if self.watches_by_id.get(watch.id) is watch:
            self.remove(watch)
            self.compacted_ids.add(watch.id)
            self.start_limiter.shares.count(self.share_holder, 1)

    def close_to_force_login(self, text: str) -> None:
        """End the call, because its credentials are no longer valid. A call cannot change them.

        After UNAVAILABLE, the Go client logs in, opens a new call and resumes its watches. A canceled watch would stay
        closed.
        """
        self.close()
        self.call.finish(status=Status.UNAVAILABLE, text=text)

    def on_drained(self) -> None:
        """Called when all responses have been sent."""
        self.has_unread_responses = False
        while self.watches_awaiting_credit:
            self.watches_awaiting_credit.pop().send_flow_control_credit()
        if self.paused_watches:
            self.restart_paused_watch()
        self._progress_notifier.notify_if_due()

    def must_pause(self, event_bytes: float) -> bool:
        """Whether the client is too far behind for more events, or the port has no room for them."""
        if not self.buffers.has_room_for_events(event_bytes):
            return True
        return self.has_unread_responses and not self.buffers.has_credit(self.call.exchange.connection_unsent_bytes)

    def add_paused_watch(self, watch: RangeWatch, event_bytes: float) -> None:
        """Keep a watch until there is room for its events."""
        self.paused_watches[watch] = event_bytes
        self._schedule_restart()

    def _schedule_restart(self) -> None:
        if self.paused_watches and self._restart_timer is None:
            self._restart_timer = asyncio.get_running_loop().call_later(RESTART_INTERVAL_S, self._on_restart_timer)

    def _on_restart_timer(self) -> None:
        self._restart_timer = None
        self.restart_paused_watch()
        self._schedule_restart()

    def restart_paused_watch(self) -> None:
        """Restart one watch, if the client has room. Restarting all would fetch frames only to drop them again."""
        if self.paused_watches and not self.must_pause(next(iter(self.paused_watches.values()))):
            watch, _ = self.paused_watches.popitem(last=False)
            watch.start()

    def close(self) -> None:
        """Close all watches, because the call is over."""
        self.is_closed = True
        self.start_limiter.drop_queued_watches(self)
        self._response_queue.clear()
        self.call.on_message = ignore
        self._progress_notifier.close()

        # The client may already be resuming the watches on a new call.
        watches = list(self.watches_by_id.values())
        self.start_limiter.shares.count(self.share_holder, -len(watches) - len(self.compacted_ids))
        self.watches_by_id.clear()
        self.compacted_ids.clear()
        self.watches_awaiting_credit.clear()
        self.paused_watches.clear()
        self._close_watches(watches)

    def _close_watches(self, watches: list[RangeWatch]) -> None:
        """Close one batch, and the next when the node has responded to a request that follows the batch."""
        for watch in watches[-MAX_CANCELS_IN_FLIGHT:]:
            watch.close()
        user = watches[-1].user if watches else b""
        del watches[-MAX_CANCELS_IN_FLIGHT:]
        if watches:
            request = WatchCancelOp(watch=0)
            self.client.link.request(user, request.declaration.name, request, lambda _: self._close_watches(watches))
