"""The etcd port without sockets or a node: the test sends the calls, and replies in place of the node."""

from h2.settings import SettingCodes

from danube_raft.config import Config
from danube_raft.etcd.api import front, messages
from danube_raft.etcd.api.flow.call_queue import CallQueue
from danube_raft.etcd.api.flow.cpu_queue import CpuQueue
from danube_raft.etcd.api.flow.large_read_queue import LargeReads
from danube_raft.etcd.api.flow.rejections import Rejections
from danube_raft.etcd.api.flow.upload_queue import UploadQueue
from danube_raft.flow.memory import MemoryAccount
from danube_raft.wire.declarations import READ, WRITE
from tests.support.etcd.http2_client import REQUEST, Client


def create_call_queues(link):
    return {kind: CallQueue(link.memory, link.rejections, link.large_reads.backlogs, 1 << 30) for kind in (READ, WRITE)}


class FakeLink:
    """A fake node at which a watch is opened and closed."""

    cluster_id = node_id = term = revision = 1
    config = Config(etcd_listen="127.0.0.1:2379")

    def __init__(self):
        self.memory = MemoryAccount()
        self.rejections = Rejections()
        self.large_reads = LargeReads(self.memory)
        self.uploads = UploadQueue(self.memory, self.rejections)
        self.call_queues = create_call_queues(self)
        self.cpu_queue = CpuQueue()
        self.one_way_requests = []
        self.watch_callbacks = []
        self.requests = []

    def watch(self, user, op, arguments, on_frame, client_id=None):
        self.watch_callbacks.append(on_frame)
        return len(self.watch_callbacks)

    def request(self, user, op, arguments, on_reply, *options, **keyword_options):
        self.requests.append((op, arguments, on_reply))
        return len(self.requests)

    def cancel(self, request_id):
        """Do nothing, because the node has every request at once."""

    def send_one_way(self, user, op, *arguments):
        self.one_way_requests.append((op, *arguments))

    def remove_watch(self, watch_id):
        pass


def reply(*result, revision=1):
    return (1, 1, 0, 1, 1, 1, revision, *result)


def record(key, revision, value=b""):
    return (key, value, revision, revision, 1, 0, 0)


class FakeNodeCall:
    """A gRPC call to a port whose node is simulated by the test."""

    def __init__(self, path, metadata=None, prepare=lambda router: None):
        self.link = FakeLink()
        self.router = front.EtcdRouter(self.link, has_cluster_key=False)
        prepare(self.router)
        self.client = Client(self.router.serve)
        self.method = messages.METHODS[path]
        headers = dict(REQUEST) | {":path": path} | (metadata or {})
        self.stream_id = self.client.request(headers=tuple(headers.items()), end=False)
        self._read_offset = 0

    def send(self, data=None, end=False, **fields):
        data = self.method.request(**fields).SerializeToString() if data is None else data
        self.client.h2.send_data(self.stream_id, b"\0" + len(data).to_bytes(4, "big") + data, end_stream=end)
        self.client.step()

    def take_responses(self):
        """The responses since the previous call of this method."""
        self.client.step()
        body, responses = self.client.response(self.stream_id)[1], []
        while self._read_offset < len(body):
            start = self._read_offset + 5
            self._read_offset = start + int.from_bytes(body[start - 4 : start], "big")
            responses.append(self.method.response.FromString(body[start : self._read_offset]))
        return responses


def call_with_watches(count=1, **fields):
    call = FakeNodeCall("/etcdserverpb.Watch/Watch")
    for watch_index in range(count):
        call.send(create_request={"key": b"a", "range_end": b"b", **fields})
        call.link.watch_callbacks[watch_index](reply(1, 5))
    assert [response.created for response in call.take_responses()] == [True] * count
    return call


def error_reply(error):
    return (1, 1, error.code, 1, 1, 1, 1, "failed", None)


def send_replies(call, *replies):
    """Reply to the requests of a call in order."""
    for node_reply in replies:
        call.link.requests[-1][2](node_reply)


def set_window(call, size):
    call.client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: size})
    call.client.step()


def reply_at(revision, *result):
    """A response of a node whose store is at this revision."""
    return (1, 1, 0, 1, 1, 1, revision, *result)


def events_frame(*revisions, has_more=False, key="a", value=b""):
    return reply_at(9, 0, [(0, record(key, each, value), None) for each in revisions], revisions[-1], has_more)
