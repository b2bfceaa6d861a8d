"""An ordinary client of the etcd port. It writes a key through the JSON gateway, and reads it back."""

import base64
import json
import threading
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException

TIMEOUT_S = 30


class OrdinaryEtcdClient(threading.Thread):
    """Writes and reads until `finish` is called. Any unexpected response is a failure."""

    def __init__(self, name, address):
        super().__init__(daemon=True)
        self._key = base64.b64encode(f"/beside/{name}".encode()).decode()
        self._address = address
        self._stop_event = threading.Event()
        self._latencies_ms = []
        self._failure = None

    def run(self):
        number = 0
        while not self._stop_event.wait(0.01):
            number += 1
            value = base64.b64encode(b"%d" % number).decode()
            started_at = time.monotonic()
            try:
                with closing(HTTPConnection(*self._address.split(":"), timeout=TIMEOUT_S)) as connection:
                    self._post(connection, "put", key=self._key, value=value)
                    kvs = self._post(connection, "range", key=self._key)["kvs"]
                assert [kv["value"] for kv in kvs] == [value], f"read {kvs} after {number}"
            except (AssertionError, OSError, HTTPException, ValueError, KeyError) as error:
                self._failure = f"an ordinary client of the etcd port: {type(error).__name__}: {error}"
                return
            self._latencies_ms.append((time.monotonic() - started_at) * 500)

    def _post(self, connection, path, **fields):
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            connection.request("POST", f"/v3/kv/{path}", json.dumps(fields))
            response = connection.getresponse()
            text = response.read()
            if response.status == 200:
                return json.loads(text)
            # Every etcd client retries after these statuses.
            is_busy = response.status in (429, 503) and time.monotonic() < deadline
            assert is_busy, f"{path} failed with {response.status} {text[:200]}"

    def finish(self):
        """Stop the client. Returns the latency of each operation, in ms."""
        self._stop_event.set()
        self.join(2 * TIMEOUT_S)
        assert self._failure is None, self._failure
        return self._latencies_ms
