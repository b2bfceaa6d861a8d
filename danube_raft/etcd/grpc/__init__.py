"""An asyncio server for gRPC and plain HTTP on a single port. It is independent of the services that it hosts.

    listener.py     accepts connections
    tls_handshake.py, handshake_queue.py, tls_transport.py
                    a TLS handshake, the order in which handshakes start, and the encrypted traffic afterward
    client_hello.py whether a client can use a session ticket
    port.py         serves connections, and detects HTTP/2 or HTTP/1.1 from the first bytes
    http2.py        an HTTP/2 connection: frames and limits                         ─┐ both create an `Exchange`
    http1.py        an HTTP/1.1 connection, built on h11                            ─┘ for each request
    websocket.py    an HTTP/1.1 connection after its upgrade to WebSocket
    held_requests.py    the HTTP/2 requests that wait before they are parsed
    streams.py      HTTP/2 responses and their flow control
    send_buffers.py the memory for unsent responses, across all connections
    headers.py      HPACK header blocks
    frames.py       the frames and error codes of RFC 9113
    exchange.py     a request and its response, independent of the HTTP version
    call.py         a gRPC call: message framing on top of an exchange

**Why not a library.** This server uses 27 µs of CPU time per request, compared with 500 to 700 µs for grpcio and 515 µs
for a server built on h2 (measured with 100 clients and reads that did not reach a store). With either library, the etcd
process would need 20 times as many cores. Replace this package once a Python library needs less than 60 µs.

**The port is exposed to untrusted clients**, so all work that a client can cause is bounded. See `limits.py`.
"""
