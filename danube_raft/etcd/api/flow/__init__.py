"""The etcd port's side of flow control. `danube_raft/flow/` has the rules.

A call passes the call queue, its window, a batcher and the socket. A large reply then passes the CPU queue.

    upload_queue.py                   long messages wait at their clients for memory
    call_queue.py, rejections.py      calls wait for room in the window; counts those that it rejects
    backlogs.py                       what each connection has started and not read; its credit in the call queues
    cpu_queue.py                      large transactions and large replies wait for CPU time
    node_link.py                      the requests to the kv-server, and their replies
    batcher.py, batch_window.py       writes and linearizable reads wait for each other; for how long
    node_socket.py, reply_decoder.py  the socket; decodes its messages
    bounded_selector.py               bounds an event-loop iteration, and sends its output at its end

    large_read_queue.py               large reads wait for memory
    large_reads.py, shared_lists.py   how a read finds that it is large; identical lists share one read
    chunks.py, response_memory.py     a large response; keeps the memory account current
"""
