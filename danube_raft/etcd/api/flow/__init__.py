"""Flow control of the etcd port: the connection to the kv-server, and the queues in which a request can wait.

    call ──► lanes ──► batcher ──► send queue ──► socket ──► kv-server ──► reply queue ──► response
                                       ▲                         │
                                       └──────── backlog ◄───────┘ Overloaded

    turns.py, waiting_turns.py    the two lanes, where large reads wait for memory; their order
    batcher.py, batch_window.py   writes and linearizable reads wait for each other; for how long
    send_queue.py     requests wait for the socket
    backlog.py        rejected requests wait for room in the node
    reply_queue.py    large replies wait for CPU time

    node_link.py, pending_request.py      moves each request through the queues; the state of a request
    node_socket.py, reply_decoder.py      the socket; decodes its messages
    large_reads.py, shared_lists.py       how a read finds that it is large; identical lists share one read
    chunks.py, response_memory.py         a large response, and whether the node has the memory for it
    adaptive_lifo.py, client_ids.py       lets new requests go first while clients give up; numbers the connections
    bounded_selector.py                   gives the replies a turn while thousands of clients have input

No step may scan the waiting requests, the hosts or the watches, because there can be tens of thousands of each.
"""
