"""Message formats, and the validation that clients and nodes share. Sockets do not belong here.

Where to start:

    client.py       requests and responses between a client and a node
    operations.py   every client operation, with its arguments, result and required permissions
    peer.py         messages between nodes, including Raft's
    local.py        messages between the processes of one node
    status.py       the status reports of processes and nodes
    entry.py        log entries, hard state and configuration; `commands.py` defines the payload of a batch
    codec.py        MessagePack encoding with limits
"""
