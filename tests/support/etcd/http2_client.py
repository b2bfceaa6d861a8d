"""An HTTP/2 test client, based on the h2 library, that talks to `Http2` in memory."""

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    ResponseReceived,
    StreamEnded,
    StreamReset,
    TrailersReceived,
)

from danube_raft.etcd.grpc.exchange import Caller
from danube_raft.etcd.grpc.http2 import Http2

REQUEST = ((":method", "POST"), (":scheme", "http"), (":path", "/service/Method"), (":authority", "test"))


class Client:
    """Both ends of a connection. `exchanges` are the requests that the server has received."""

    def __init__(self, serve=None):
        self.sent = []
        self.exchanges = []
        self.server = Http2(self.sent.append, serve or self.exchanges.append, Caller(is_local=True))
        self.h2 = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8"))
        self.h2.initiate_connection()
        self.events = []
        self.step()

    def step(self):
        """Deliver each end's pending data to the other."""
        while (data := self.h2.data_to_send()) or self.sent:
            if data:
                self.server.receive(data)
            received, self.sent[:] = b"".join(self.sent), []
            if received:
                self.events += self.h2.receive_data(received)

    def request(self, body=b"", headers=REQUEST, end=True):
        """Send a request. Returns its stream ID."""
        stream_id = self.h2.get_next_available_stream_id()
        self.h2.send_headers(stream_id, headers, end_stream=end and not body)
        while body:
            size = min(self.h2.local_flow_control_window(stream_id), self.h2.max_outbound_frame_size)
            assert size, "the server has withheld its credit"
            part, body = body[:size], body[size:]
            self.h2.send_data(stream_id, part, end_stream=end and not body)
            if body:
                self.step()
        self.step()
        return stream_id

    def response(self, stream_id):
        """A response's headers, body and trailers, and whether it is complete. A single header block counts as both
        headers and trailers.
        """
        headers, body, trailers, has_ended = {}, bytearray(), {}, False
        for event in self.events:
            if getattr(event, "stream_id", None) != stream_id:
                continue
            if isinstance(event, ResponseReceived):
                headers = dict(event.headers)
                trailers = headers if event.stream_ended else {}
            elif isinstance(event, DataReceived):
                body += event.data
            elif isinstance(event, TrailersReceived):
                trailers = dict(event.headers)
            elif isinstance(event, StreamEnded):
                has_ended = True
        return headers, bytes(body), trailers, has_ended

    def resets(self):
        """The error of each stream that the server has reset."""
        return {event.stream_id: int(event.error_code) for event in self.events if isinstance(event, StreamReset)}

    def goaway_error(self):
        """The error with which the server closed the connection, or None if it is open."""
        return next((int(event.error_code) for event in self.events if isinstance(event, ConnectionTerminated)), None)
