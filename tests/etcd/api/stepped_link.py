"""Connects the etcd port's procedures to a stepped node, without sockets."""

from danube_raft.etcd.api.flow.cpu_queue import CpuQueue
from danube_raft.etcd.api.flow.large_read_queue import LargeReads
from danube_raft.etcd.api.flow.node_link import CONNECTION_LOST_REPLY
from danube_raft.etcd.api.flow.rejections import Rejections
from danube_raft.etcd.api.flow.upload_queue import UploadQueue
from danube_raft.flow.memory import MemoryAccount
from danube_raft.wire.client import REPLY_REQUEST_ID
from tests.etcd.api.fake_link import create_call_queues
from tests.support.stepped.stepped_node import ENVELOPE


class SteppedLink:
    """A `NodeLink` to a stepped node."""

    def __init__(self, node):
        self.node = node
        self.memory = MemoryAccount()
        self.rejections = Rejections()
        self.large_reads = LargeReads(self.memory)
        self.uploads = UploadQueue(self.memory, self.rejections)
        self.call_queues = create_call_queues(self)
        self.cpu_queue = CpuQueue()
        self.op_names = set()
        self._callbacks = {}

    def request(self, user, op, arguments, on_reply, consistency=None, timeout_ms=None, *_):
        request_id = self.node.send(op, *arguments, consistency=consistency, timeout_ms=timeout_ms)
        self._callbacks[request_id] = on_reply
        self.op_names.add(op)
        return request_id

    def cancel(self, request_id):
        """Do nothing, because the node has every request at once."""

    def abandon(self, request_id):
        self._callbacks.pop(request_id)(CONNECTION_LOST_REPLY)

    def deliver_replies(self):
        replies = self.node.replies.pop(ENVELOPE, [])
        for reply in replies:
            if on_reply := self._callbacks.pop(reply[REPLY_REQUEST_ID], None):
                on_reply(reply)
        return bool(replies)
