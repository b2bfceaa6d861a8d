"""Message formats, and the validation that clients and nodes share. Sockets do not belong here.

Where to start:

    client.py       requests and responses between a client and a node
    declarations.py how an operation is declared: its arguments, result and required permissions
    operations.py   the table of all operations; `*_operations.py` and `transactions.py` declare them
    records.py      the fields of records and events
    lock_keys.py    which keys are the waiters of a lock
    peer.py         messages between nodes, including Raft's
    local.py        messages between the processes of one node
    status.py       the status reports of processes and nodes
    entry.py        log entries, hard state and configuration; `commands.py` defines the payload of a batch
    address.py      the syntax `host:port`
    codec.py        MessagePack encoding with limits
"""
