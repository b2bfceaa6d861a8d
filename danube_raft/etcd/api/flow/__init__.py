"""Flow control of the etcd port: the connection to the kv-server, and the queues in which a request can wait.

    call ──► call queue ──► lanes ──► batcher ──► send queue ──► socket ──► kv-server ──► reply queue ──► response
                                                      ▲                         │
                                                      └──────── backlog ◄───────┘ Overloaded

    call_queue.py, call_window.py     an overload waits before it is parsed; how many calls may have started
    large_read_queue.py               large reads wait for memory
    batcher.py, batch_window.py       writes and linearizable reads wait for each other; for how long
    send_queue.py     requests wait for the socket
    backlog.py        rejected requests wait for room in the node
    reply_queue.py    large replies wait for CPU time
    cpu_turns.py      large transactions wait for CPU time before their translation

    patience.py, rejections.py            when the call queue rejects a call; counts the rejections
    node_link.py, pending_request.py      moves each request through the queues; the state of a request
    node_socket.py, reply_decoder.py      the socket; decodes its messages
    large_reads.py, shared_lists.py       how a read finds that it is large; identical lists share one read
    chunks.py, response_memory.py         a large response, and whether the node has the memory for it
    adaptive_lifo.py                      lets new requests go first in the later queues while clients give up
    client_ids.py                         numbers the connections
    bounded_selector.py                   gives the replies a turn while thousands of clients have input

No step may scan the waiting requests, the hosts or the watches, because there can be tens of thousands of each.
"""
