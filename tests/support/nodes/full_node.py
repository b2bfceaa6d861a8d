"""A real node under a memory limit, and the steps that it must survive once its store fills the memory."""

import json
import urllib.request
from base64 import b64encode
from contextlib import contextmanager
from itertools import islice

from danube_raft.client.core.link import open_context, open_dealer
from danube_raft.config import MIB
from danube_raft.errors import LeaseNotFound, NoSpace, Overloaded
from danube_raft.wire import client as wire
from tests.etcd.api.calls import start_call
from tests.support.kv.store_shapes import END_KEY, FIRST_KEY
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import RealNode, until

STEP_TIMEOUT_S = 600
BODY_BYTES = 100_000
WHOLE_RANGE = {"key": b64encode(FIRST_KEY.encode()).decode(), "range_end": b64encode(END_KEY.encode()).decode()}
NO_MEMORY, OVERTAKEN = "no memory for the response", "overtaken by a compaction"


def _describe_cancel(text):
    return NO_MEMORY if "lacks the memory" in text else OVERTAKEN


class FullNode(RealNode):
    """Each of its processes may allocate `limit_mib`, or all run in `cgroup`, which has that limit."""

    def __init__(self, data_dir, limit_mib, cgroup=None, **settings):
        self.limit_mib, self.cgroup = limit_mib, cgroup
        self.etcd_address = f"127.0.0.1:{free_ports(1)[0]}"
        super().__init__(data_dir, etcd_listen=self.etcd_address, **settings)

    def command(self, *arguments):
        if self.cgroup:
            enter_cgroup = 'echo $$ > "$0/cgroup.procs" && exec "$@"'
            return ["sh", "-c", enter_cgroup, str(self.cgroup), *super().command(*arguments)]
        return ["prlimit", f"--data={self.limit_mib * MIB}", *super().command(*arguments)]

    def await_ready(self, wait_s=STEP_TIMEOUT_S):
        return super().await_ready(wait_s)

    def status(self):
        with self.store(timeout_ms=1_000 * STEP_TIMEOUT_S) as store:
            return store.status(self.endpoint)

    def fill(self, shape):
        """Write until the node rejects growth."""
        requests, unapplied, statuses = enumerate(shape.requests(), 1), {}, set()
        batch_size = max(1, BODY_BYTES // (shape.key_length + shape.value_bytes + 100))
        context = open_context()
        try:
            socket = open_dealer(context, None)
            socket.connect(f"tcp://{self.endpoint}")
            while NoSpace.code not in statuses:
                unapplied = unapplied or dict(islice(requests, batch_size))
                socket.send_multipart([b"", b"".join(unapplied.values())])
                replies = []
                while len(replies) < len(unapplied):
                    assert socket.poll(1_000 * STEP_TIMEOUT_S), self.log_path.read_text()
                    replies += wire.unpack_replies(socket.recv_multipart()[-1])
                statuses = {reply[wire.REPLY_STATUS] for reply in replies}
                assert statuses <= {wire.STATUS_OK, Overloaded.code, LeaseNotFound.code, NoSpace.code}, replies[-1]
                for reply in replies:
                    if reply[wire.REPLY_STATUS] != Overloaded.code:
                        del unapplied[reply[wire.REPLY_REQUEST_ID]]
        finally:
            context.destroy(linger=0)

    def take_snapshot(self):
        with self.store(timeout_ms=1_000 * STEP_TIMEOUT_S) as store:
            index, _ = store.snapshot_take()
            until(lambda: store.snapshot_take(index)[1], "a snapshot", STEP_TIMEOUT_S)

    def crash_and_restart(self):
        self.kill_all()
        self.start()

    @contextmanager
    def _call_etcd(self, path, **fields):
        request = urllib.request.Request(f"http://{self.etcd_address}/v3/{path}", json.dumps(fields).encode())
        try:
            response = urllib.request.urlopen(request, timeout=STEP_TIMEOUT_S)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            yield response

    def delete_all(self):
        """Delete all keys in one revision, through the etcd port. Its request may time out on a busy host."""
        with self._call_etcd("kv/deleterange", **WHOLE_RANGE) as response:
            return json.load(response)

    def delete_all_under_grpc_watch(self):
        """Return the number of events that a watch with `prev_kv` receives, or why it is canceled."""
        with start_call(
            self.etcd_address, "Watch/Watch", {"create_request": {**WHOLE_RANGE, "prev_kv": True}}
        ) as watch:
            assert watch.receive()["created"]
            self.delete_all()
            response = watch.receive(lambda method, data: method.response.FromString(data))
        return _describe_cancel(response.cancel_reason) if response.compact_revision else len(response.events)

    def delete_all_under_json_watch(self):
        """Like `delete_all_under_grpc_watch`. The gateway needs far more memory for the response."""
        with self._call_etcd("watch", create_request={**WHOLE_RANGE, "prev_kv": True}) as watch:
            assert json.loads(watch.readline())["result"]["created"]
            self.delete_all()
            response = watch.readline()
        return _describe_cancel(response.decode()) if b"compact_revision" in response else response.count(b'"prev_kv"')

    def await_room(self):
        until(lambda: not self.status()["low_memory"], "room after the delete", STEP_TIMEOUT_S)
        with self.store(timeout_ms=1_000 * STEP_TIMEOUT_S) as store:
            store.put("/new", 1)
