"""Resource limits for client connections. Exceeding a limit fails only the offending request or connection."""

from __future__ import annotations

MAX_FRAME_BYTES = 16_384
"""Maximum size of an incoming frame. This is the lowest limit that HTTP/2 allows."""
MAX_HEADER_BYTES = 32 << 10
"""Maximum total size of a request's headers, both before and after decompression."""
MAX_HEADER_FRAMES = 16
"""Maximum number of frames in a request's header block."""
MIN_CONCURRENT_CALLS = 10_000
"""A connection may have this many requests in flight, or as many as the memory for requests holds the starts of.

A cancelled request counts until its work is done, because a client could otherwise cause unbounded work by opening and
resetting streams. A client queues further calls itself, where their deadlines run unseen."""
MAX_MESSAGE_BYTES = 2 << 20
"""The default of `Exchange.max_message_bytes`, and the maximum size of a request body that no handler reads."""
OPEN_WINDOW_BYTES = 72 << 10
"""The initial receive window of a stream. A value of 64 KiB fits with its key, and so takes one round trip."""
MESSAGE_START_BYTES = 8 << 10
"""A longer message is *long*. This is the initial receive window while a connection has many long messages waiting,
so that the rest of a burst waits at its client."""
MAX_WAITING_LONG_MESSAGES = 8
RECEIVE_WINDOW_BYTES = 16 << 20
"""The receive window of a stream that has been granted credit, and the largest of a connection."""
MIN_CONNECTION_WINDOW_BYTES = 256 << 10
CONNECTION_WINDOW_DIVISOR = 128
"""Besides its grants, a connection's window is the memory for requests divided by this number. It bounds what a burst
sends before its client has received the smaller initial window."""
MAX_CONTROL_FRAMES_PER_S = 2_000
"""Frames per second that carry no request: settings, priorities, empty data and pings.

The first ping after a response is exempt.
"""
MAX_STREAM_RESET_BURST = 2 * MIN_CONCURRENT_CALLS
"""Streams that a client may reset at once. It may cancel all of its calls, retry them, and cancel them again."""
MAX_STREAM_RESETS_PER_S = 5_000
"""Resets per second by which that allowance recovers.

A client that exhausts it loses the connection (rapid reset, CVE-2023-44487). A held request has caused no work,
so its reset is free (`held_requests.py`).
"""
PREFACE_TIMEOUT_S = 30.0
"""Timeout for the TLS handshake, and again for the HTTP/2 preface or the head of the first HTTP/1.1 request.

gRPC clients give up after 20 s. A shorter timeout would make slow clients repeat their handshakes during a storm.
"""
UNREACHABLE_TIMEOUT_S = 60.0
"""A connection is closed if the client's host is unreachable for this long."""
SLOW_READER_TIMEOUT_S = 60.0
"""A connection is closed if its client reads nothing for this long. If it only leaves one call unread, that call is
reset, provided that it holds a large response or its connection has no credit (`send_buffers.py`).
"""
