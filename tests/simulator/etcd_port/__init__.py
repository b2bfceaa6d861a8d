"""Checks the promises of flow control on one node with its etcd port, with a cost for CPU time and memory.

`cpu.py` and `memory.py` measure what the real code uses. `node.py` runs the three core processes, and `port.py` the
etcd process. `go_client.py` speaks HTTP/2 to it, through `transport.py` and `link.py`. `load.py` generates the calls.
`promises.py` and `slow_links.py` have the cases and the checks.

Nothing here reads a queue or a counter of flow control, so a change of its design needs no change here.
"""
