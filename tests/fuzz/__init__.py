"""A fuzzer for a node's ports, generated from the declarations in `danube_raft/wire/`.

`scripts/fuzz` targets real nodes. The tests in this package also target the handlers directly, without sockets.
"""
