"""The load of `scripts/bench sick-node` through the REQ example, whose file is the first argument.

../sick_node/client_log.py describes the other arguments, and the output.
"""

import runpy
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import zmq

from danube_raft.errors import DanubeRaftError, Uncertain

example = SimpleNamespace(**runpy.run_path(sys.argv[1]))
# The environment of a release keeps this directory off the import path.
shared = SimpleNamespace(**runpy.run_path(str(Path(__file__).with_name("sick_node.py"))))

MAX_REQ_CLIENTS = 64
"""An abandoned call goes on for 30 s, so without a limit the clients would pile up."""
MAX_SOCKETS = 16_384
"""On a busy machine, closed sockets that ZeroMQ has not reaped yet would exhaust its default of 1,023."""
VALUE, MOD_REVISION = 1, 3
"""The fields of a record on the wire."""


class ReqWatcher(example.Client):
    """Notes the revision of each value, which `watch` omits."""

    def __init__(self, endpoints):
        super().__init__(endpoints)
        self.revisions = {}

    def call(self, op, *args, **options):
        """Run an operation."""
        result = super().call(op, *args, **options)
        if op == "watch_poll":
            self.revisions.update((record[VALUE], record[MOD_REVISION]) for _, record, *_ in result[0])
        return result


class ReqLoad:
    """Uses the unchanged example as docs/build/req.md does: each busy thread needs a client of its own."""

    def __init__(self, load):
        self._load = load
        self._calls = ThreadPoolExecutor(MAX_REQ_CLIENTS)
        self._idle_clients = []

    def run(self):
        endpoints, lock_prefix = self._load.endpoints, f"{self._load.key}-lock"
        for index in range(len(endpoints)):
            client = example.Client(endpoints[index:] + endpoints[:index])
            lease, *_ = client.call("lease_grant", shared.TTL_MS)
            client.call("put", f"{lock_prefix}{index}", b"", False, lease)
            threading.Thread(target=self._renew, args=[client, lease]).start()
        shared.send_from_threads(self._load, self._send, self._watch)
        # A holder whose renewal hangs does not learn of its loss, so the store tells which leases have expired.
        client = example.Client(endpoints)
        for index in range(len(endpoints)):
            if client.call("get", f"{lock_prefix}{index}", consistency="linearizable")[0] is None:
                self._load.record_loss(index)
        self._load.finish()

    def _send(self, numbers):
        """The example has no timeout, so a late call is abandoned."""
        with shared.exit_on_error():
            for number in numbers:
                with self._load.record_request(number) as record:
                    call = self._calls.submit(self._call, number)
                    try:
                        record(call.result(shared.TIMEOUT_MS / 1000))
                    except (TimeoutError, example.Uncertain) as error:
                        call.cancel()
                        raise Uncertain(repr(error)) from error
                    except example.Rejected as error:
                        raise DanubeRaftError(str(error)) from error

    def _call(self, number):
        try:
            client = self._idle_clients.pop()
        except IndexError:
            client = example.Client(self._load.endpoints)
        try:
            if number % 2:
                record, *_ = client.call("get", self._load.key, consistency="linearizable")
                return SimpleNamespace(value=int(record[VALUE]), mod_revision=record[MOD_REVISION])
            return SimpleNamespace(revision=client.call("put", self._load.key, b"%d" % number)[0])
        finally:
            self._idle_clients.append(client)

    def _watch(self, first_revision):
        watcher, revision = ReqWatcher(self._load.endpoints), first_revision - 1
        with shared.exit_on_error():
            while True:
                with suppress(example.Rejected, example.Uncertain):
                    # With the whole key as its prefix, each poll would count as a resent request.
                    for _, key, value in watcher.watch(self._load.key[:-1], revision):
                        if key == self._load.key:
                            revision = watcher.revisions[value]
                            self._load.record_event(SimpleNamespace(value=int(value), revision=revision))

    def _renew(self, client, lease):
        with shared.exit_on_error():
            while True:
                time.sleep(shared.TTL_MS / 3000)
                with suppress(example.Rejected, example.Uncertain):
                    client.call("lease_keep_alive", [lease])


if __name__ == "__main__":
    zmq.Context.instance().set(zmq.MAX_SOCKETS, MAX_SOCKETS)
    with shared.exit_on_error():
        ReqLoad(shared.Load(*sys.argv[2:])).run()
