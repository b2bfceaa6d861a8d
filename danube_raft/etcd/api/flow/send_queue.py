"""The requests that wait for the socket. A frame names one user, so each user has a queue, and the users take turns."""

from __future__ import annotations

import itertools
from collections import OrderedDict

from danube_raft.etcd.api.flow.pending_request import PendingRequest
from danube_raft.wire.limits import (
    GUARANTEED_FRAME_BYTES,
    GUARANTEED_REQUESTS_PER_FRAME,
)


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

    def select_frame(self) -> tuple[bytes, list[PendingRequest]]:
        """Return the next user and the requests of its next frame, which stay in the queue."""
        user, requests = next(iter(self.requests_by_user.items()))
        frame: list[PendingRequest] = []
        frame_bytes = 0
        for request in itertools.islice(requests.values(), GUARANTEED_REQUESTS_PER_FRAME):
            frame_bytes += len(request.packed)
            if frame and frame_bytes > GUARANTEED_FRAME_BYTES:
                break
            frame.append(request)
        return user, frame

    def remove_frame(self, user: bytes, frame: list[PendingRequest]) -> int:
        """Remove the requests of `select_frame`, and put their user behind the others. Returns their size."""
        requests, size_bytes = self.requests_by_user.pop(user), 0
        for request in frame:
            del requests[request.id]
            request.queue, request.packed = None, b""
            size_bytes += request.size_bytes
        if requests:
            self.requests_by_user[user] = requests
        return size_bytes
