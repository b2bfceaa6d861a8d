"""A server for gRPC and plain HTTP on one port, on asyncio. It knows nothing of what it serves.

    listener.py     accepts connections, and performs their TLS handshakes
    port.py         serves the connections, and tells HTTP/2 from HTTP/1.1 by the first bytes
    http2.py        one connection of HTTP/2: frames and limits                     ─┐ both make an `Exchange`
    http1.py        one connection of HTTP/1.1, on h11                              ─┘ for each request
    streams.py      the answers on such a connection, and their flow control
    headers.py      header blocks
    frames.py       the frames of RFC 9113, and its errors
    exchange.py     a request and its answer, whatever the version of HTTP
    call.py         a gRPC call: messages on an exchange

**Why this is ours.** A request through it takes 27 µs of processor time. grpcio takes 500 to 700 µs, and a server on the h2 library 515 µs (each
answered a read without a store behind it, with 100 clients). The process that serves etcd's clients would need 20 times as many cores. It goes as
soon as a library for Python takes less than 60 µs.

**It stands on an open port**, so every kind of work that a client can cause has a limit, and all limits are in `limits.py`.
"""
