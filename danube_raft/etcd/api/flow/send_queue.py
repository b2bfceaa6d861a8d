"""The requests that wait for the socket. Each user has a queue, and the users take turns."""

from __future__ import annotations

import itertools
from collections import OrderedDict
from operator import attrgetter

from danube_raft.etcd.api.flow.pending_request import PendingRequest
from danube_raft.node.handler import SEVERAL_CALLERS
from danube_raft.wire import codec
from danube_raft.wire.limits import GUARANTEED_FRAME_BYTES, GUARANTEED_REQUESTS_PER_FRAME

_get_user = attrgetter("user")


class SendQueue:
    """Divides the requests into frames that every node accepts. The requests of a user stay in order."""

    def __init__(self) -> None:
        self.requests_by_user: OrderedDict[bytes, OrderedDict[int, PendingRequest]] = OrderedDict()
        """No user's queue is empty."""

    def add(self, request: PendingRequest) -> None:
        """Add a request behind the others of its user."""
        if request.user not in self.requests_by_user:
            self.requests_by_user[request.user] = OrderedDict()
        self.requests_by_user[request.user][request.id] = request

    def remove(self, request: PendingRequest) -> None:
        """Remove a request."""
        requests = self.requests_by_user[request.user]
        del requests[request.id]
        if not requests:
            del self.requests_by_user[request.user]

    def select_frame(self) -> list[PendingRequest]:
        """Return the requests of the next frame, which stay in the queue. Those of one user are adjacent."""
        frame: list[PendingRequest] = []
        frame_bytes = 0
        for user, requests in self.requests_by_user.items():
            frame_bytes += len(user)
            for request in requests.values():
                frame_bytes += len(request.packed)
                if len(frame) == GUARANTEED_REQUESTS_PER_FRAME or (frame and frame_bytes > GUARANTEED_FRAME_BYTES):
                    return frame
                frame.append(request)
        return frame

    def remove_frame(self, frame: list[PendingRequest]) -> int:
        """Remove the requests of `select_frame`, and put their users behind the others. Returns their size."""
        size_bytes = 0
        for user, sent_requests in itertools.groupby(frame, _get_user):
            requests = self.requests_by_user.pop(user)
            for request in sent_requests:
                del requests[request.id]
                request.queue = None
                request.packed = b""
                size_bytes += request.size_bytes
            if requests:
                self.requests_by_user[user] = requests
        return size_bytes


def pack_frame(frame: list[PendingRequest]) -> tuple[bytes, bytes]:
    """Return the caller and the body of the message for these requests."""
    parts = [
        (user, b"".join([request.packed for request in requests]))
        for user, requests in itertools.groupby(frame, _get_user)
    ]
    if len(parts) == 1:
        return parts[0]
    return SEVERAL_CALLERS, codec.pack(parts)
