"""Assembles and starts a node, from the processes of `node/` and the optional parts of `etcd/`.

start.py             the entry point: from a data directory to running processes
process.py           the entry point of each child process
wiring.py            connects a handler to its sockets
embed/               starts a node from a Python application, as processes or as threads
swap_check.py        forecasts whether a node will start in the place of an etcd
stored_addresses.py  reads the members' addresses from a data directory of either kind
"""
