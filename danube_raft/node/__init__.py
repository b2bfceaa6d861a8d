"""A running node: a supervisor, three core processes, and what they share.

    supervisor/   starts, monitors and restarts the other processes; serves health endpoints and metrics
    kv_server/    core process: serves clients and applies committed entries to the state machine
    consensus/    core process: drives the Raft core and communicates with the other nodes
    log_writer/   core process: writes the log to disk
    bootstrap/    runs in the supervisor's process until the node belongs to a cluster
    key_delivery/ runs in the supervisor's process: peer certificates deliver the cluster key
    transport/    the event loop and the ZeroMQ sockets
    system/       interfaces to the operating system

`handler.py` defines the handler interface. The three core processes and `bootstrap/` implement it; start reading each
of them at its own `handler.py`. The first five packages never import one another: processes communicate through
messages (`wire/local.py`), and only `launch/` assembles them. The optional etcd process is in `etcd/api/`.

The path of a put (`client/`, `wire/`, `raft/` and `kv/` are siblings of this package):

1. `client/` sends the packed request to any node, in one message.
2. `transport/client_port.py` receives the message in the kv-server.
3. `kv_server/admission.py` and `kv_server/clients/access.py` admit, delay or reject the request.
4. `kv_server/data/writes.py` adds it as a command (`wire/commands.py`) to the current batch, which becomes one log
   entry.
5. `consensus/forwarding.py` appends the batch on the leader; a follower forwards it to the leader.
6. `log_writer/handler.py` writes the entry to disk while `transport/peers.py` sends it to the other nodes.
7. `raft/leader.py` commits the entry once it is durable on a quorum.
8. `kv/machine.py` applies it on every node.
9. `kv_server/data/writes.py` responds from the node that received the request, so the client can read its write there.

The life of a snapshot:

1. `kv_server/background/snapshot_scheduler.py` decides when to take it; a background job
   (`kv_server/background/jobs.py`) writes it.
2. `kv_server/background/snapshot_files.py` keeps the two newest snapshots.
3. `consensus/snapshots/snapshot_coordinator.py` purges the part of the log that they replace.
4. `consensus/snapshots/snapshot_sender.py` sends a snapshot to a node whose next entry has been purged.
5. On that node, `consensus/snapshots/snapshot_receiver.py` receives it and `log_writer/snapshot_io.py` writes it to
   disk.
"""
