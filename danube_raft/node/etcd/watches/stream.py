"""The Watch service: any number of watches on one call.

`range_watch.py` implements a single watch, and `progress.py` the progress responses.

Clients match each `created` to its request by order. The node may respond in another order, because it serves the
watches of a call on several connections and because a watch may need a retry. So the responses to create and cancel
requests wait in one queue.

As in etcd, a compacted watch keeps its id until the client cancels it.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from danube_raft.grpc.call import Rpc, Status
from danube_raft.grpc.exchange import ignore
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.service import Client
from danube_raft.node.etcd.watches.encoding import encode_header
from danube_raft.node.etcd.watches.progress import ProgressNotifier
from danube_raft.node.etcd.watches.range_watch import NO_WATCH, RangeWatch, rejection_fields
from danube_raft.node.etcd.watches.starts import starts_for_link

WATCHES_MAX: Final = 20_000
"""Maximum watches per call. The Go client multiplexes all its watches on one call."""
ALL_WATCHES_MAX: Final = 200_000
"""Watches of all clients of this port."""
QUEUED_MAX: Final = 2 * WATCHES_MAX
"""Create and cancel requests of one call that wait for their response. One more fails the call."""
TOO_MANY_REQUESTS: Final = "etcdserver: too many requests"


def serve(call: Rpc, client: Client) -> None:
    """Serve the watches of a call."""
    watches = WatchStream(call, client)
    call.on_message = watches.on_request
    # No `on_end`: some clients close their half of the call at once, and continue to read.
    call.exchange.on_close = watches.close
    call.exchange.on_sent = watches.on_drained
    call.open()


class WatchStream:
    """The watches of one call."""

    def __init__(self, call: Rpc, client: Client) -> None:
        self.client = client
        self.call = call
        self.starts = starts_for_link(client.link)
        self.by_id: dict[int, RangeWatch] = {}
        self.awaiting_credit: set[RangeWatch] = set()
        """The watches whose events the client has not read yet."""
        self.has_unread_responses = False
        """Whether responses are queued because the client has not read them."""
        self.was_accepted = False
        """Whether the node has accepted the credentials of this call for a watch."""
        self._next_id = 0
        self._queue: deque[RangeWatch | dict[str, Any]] = deque()
        """In the order of the requests: watches that have not sent `created`, and the fields of other responses."""
        self._progress = ProgressNotifier(self)

    def on_request(self, request: Any) -> None:
        """Process a request of the client."""
        kind = request.WhichOneof("request_union")
        if len(self._queue) >= QUEUED_MAX:
            self.close()
            self.call.finish(status=Status.RESOURCE_EXHAUSTED, text=TOO_MANY_REQUESTS)
        elif kind == "create_request":
            self._create(request.create_request)
        elif kind == "cancel_request":
            self._cancel(request.cancel_request.watch_id)
        elif kind == "progress_request":
            self._progress.request()
        self.respond()

    def _create(self, request: Any) -> None:
        if reason := self._reason_to_reject(request):
            self._queue.append(rejection_fields(reason))
            return
        watch = RangeWatch(self, request.watch_id or self._allocate_id(), request)
        self.by_id[watch.id] = watch
        self._queue.append(watch)
        if request.progress_notify:
            self._progress.subscribe(watch)
        watch.start()

    def _reason_to_reject(self, request: Any) -> str:
        """The checks are in etcd's order. Returns an empty string for a valid request."""
        if request.start_revision < 0:
            return "etcdserver: mvcc: required revision has been compacted"
        if request.range_end not in (b"", b"\0") and request.range_end <= request.key:
            return "mvcc: watcher range is empty"
        if request.watch_id and request.watch_id in self.by_id:
            return "mvcc: duplicate watch ID provided on the WatchStream"
        if len(self.by_id) >= WATCHES_MAX or self.client.link.watches + self.starts.queued_count >= ALL_WATCHES_MAX:
            return TOO_MANY_REQUESTS
        return ""

    def _allocate_id(self) -> int:
        while self._next_id in self.by_id:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, watch_id: int) -> None:
        watch = self.by_id.get(watch_id)
        if watch is not None:
            self.remove(watch)
            self._queue.append({"watch_id": watch_id, "canceled": True})

    def respond(self) -> None:
        """Send the queued responses, up to the first watch that still waits for the node."""
        queue = self._queue
        while queue:
            head = queue[0]
            if isinstance(head, dict):
                queue.popleft()
                self.send(**head)
            elif head.can_confirm:
                queue.popleft()
                head.confirm()
            else:
                return

    def send(self, revision: int | None = None, watch_id: int = NO_WATCH, **fields: Any) -> None:
        """Send a response whose header has `revision`, by default the newest revision that the node has reported."""
        body = messages.WatchResponse(watch_id=watch_id, **fields).SerializeToString()
        self.write(self.client.link.revision if revision is None else revision, body)

    def write(self, revision: int, *parts: bytes) -> None:
        """Send a response that consists of a header with `revision`, and of these serialized parts."""
        link = self.client.link
        self.has_unread_responses = True
        self.call.send(b"".join((encode_header(link.cluster_id, link.node_id, link.term, revision), *parts)))

    def remove(self, watch: RangeWatch) -> None:
        """Close a watch and free its id."""
        watch.close()
        self.by_id.pop(watch.id, None)
        self.awaiting_credit.discard(watch)
        self._progress.unsubscribe(watch)

    def close_for_login(self, text: str) -> None:
        """End the call, because its credentials are no longer valid. A call cannot change them.

        After UNAVAILABLE, etcd's clients log in, open a new call and resume their watches. A canceled watch would stay
        closed.
        """
        self.close()
        self.call.finish(status=Status.UNAVAILABLE, text=text)

    def on_drained(self) -> None:
        """Called when all responses have been sent."""
        self.has_unread_responses = False
        while self.awaiting_credit:
            self.awaiting_credit.pop().return_credit()
        self._progress.notify_if_due()

    def close(self) -> None:
        """Close all watches, because the call is over."""
        self.starts.drop_queue(self)
        for watch in list(self.by_id.values()):
            self.remove(watch)
        self._queue.clear()
        self.call.on_message = ignore
