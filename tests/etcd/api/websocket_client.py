"""A WebSocket client for the JSON gateway of a node or a real etcd."""

import json

from wsproto import events
from wsproto.connection import CLIENT, Connection

from tests.etcd.api.calls import _mask_cluster_fields, _to_json, connect

UPGRADE_HEADERS = {
    "Host": "localhost",
    "Upgrade": "websocket",
    "Connection": "upgrade",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
    "Sec-WebSocket-Version": "13",
}


def upgrade_request(path="/v3/watch", headers=None):
    """The bytes of a handshake. A header whose value is None is omitted."""
    lines = [f"{name}: {value}" for name, value in (UPGRADE_HEADERS | (headers or {})).items() if value is not None]
    return "\r\n".join([f"GET {path} HTTP/1.1", *lines, "", ""]).encode("latin-1")


class WebSocket:
    """A connection after the response to its handshake. `address` is as in `calls.py`."""

    def __init__(self, address, path="/v3/watch", headers=None):
        self.socket = connect(address)
        self.socket.sendall(upgrade_request(path, headers))
        data = b""
        while b"\r\n\r\n" not in data:
            chunk = self.socket.recv(1 << 16)
            assert chunk, "the server closed the connection"
            data += chunk
        head, _, data = data.partition(b"\r\n\r\n")
        status_line, *lines = head.decode().split("\r\n")
        self.status = int(status_line.split()[1])
        self.headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
        self._protocol = Connection(CLIENT, trailing_data=data)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.socket.close()

    def send(self, message):
        """Send a request, a text, or an event of wsproto."""
        if not isinstance(message, events.Event):
            message = events.TextMessage(message if isinstance(message, str) else _to_json(message))
        self.socket.sendall(self._protocol.send(message))

    def receive(self):
        """The next response, or the event of a control frame. Asserts that a response is one line in one text frame."""
        text = ""
        while True:
            for event in self._protocol.events():
                if not isinstance(event, events.Message):
                    return event
                text += event.data
                if event.frame_finished:
                    assert event.message_finished
                    assert "\n" not in text
                    return _mask_cluster_fields(json.loads(text))
            self._protocol.receive_data(self.socket.recv(1 << 20) or None)
