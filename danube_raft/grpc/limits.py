"""What one connection may cause. A client that goes beyond a limit loses the request or the connection, and no other client notices."""

from __future__ import annotations

FRAME_BYTES = 16_384
"""The largest frame that a client may send: the smallest limit that HTTP/2 allows."""
HEADER_BYTES = 32 << 10
"""All headers of a request, before and after they are unpacked."""
HEADER_FRAMES = 16
"""Frames that the headers of a request may come in."""
CALLS = 10_000
"""Requests under way on one connection. One that the client has given up counts until its work is done: otherwise a client that opens and resets
requests could cause any amount of work."""
MESSAGE_BYTES = 2 << 20
"""The largest message of a call, also after decompression, and the largest body of a plain request."""
UNFINISHED_BYTES = 64 << 20
"""Parts of messages that wait for the rest, on one connection."""
WINDOW_BYTES = 16 << 20
"""How much a client may send before it hears from us, on the connection and in each request."""
UNSENT_BYTES = 256 << 20
"""Answers that the client has not taken yet. While there are more, new requests are refused, and a request whose answer would make
more than a frame wait is reset. A single answer may be larger."""
STALLED_BYTES = 32 << 20
"""The same limit for a client that has taken nothing for a second. Beyond it, a request is reset if the client sends more while its answer
waits."""
PORT_BYTES = 288 << 20
"""Limit on responses and partial messages across all connections. Once a second, the port closes connections until the total fits."""
CONTROL_FRAMES = 2_000
"""Frames per second that carry no request: settings, priorities, empty data and pings. The first ping after a response is exempt."""
RESET_BURST = 2 * CALLS
"""Streams that a client may reset at once. It may cancel all of its calls, retry them, and cancel them again."""
RESETS = 5_000
"""Resets per second by which that allowance recovers. A client that exhausts it loses the connection (rapid reset, CVE-2023-44487)."""
PREFACE_S = 10.0
"""Time for the TLS handshake, and then for the preface of HTTP/2 or the head of the first request of HTTP/1.1."""
SILENT_S = 60.0
"""A client whose host does not answer for this long is gone."""
SLOW_S = 60.0
"""A client that takes nothing of a waiting answer for this long is gone, too."""
