"""What runs: a node is three processes and their parent. This page follows one write and one snapshot through the code.

One put, from end to end:

1. `client/`: one packed request, one message, to any node.
2. `transport/client_port.py`: the message arrives at the kv-server.
3. `kv_server/admission.py` and `kv_server/access.py`: accepted, delayed or refused.
4. `kv_server/writes.py`: as a command (`wire/commands.py`) it joins the batch of this turn, which becomes one log entry.
5. `consensus/forwarding.py`: the leader appends the batch; a follower forwards it to the leader.
6. `log_writer/handler.py` writes it to disk here, while `transport/peers.py` carries it to the other nodes.
7. `raft/leader.py`: committed, once a quorum has it on disk.
8. `kv/machine.py`: applied on every node.
9. `kv_server/writes.py`: answered by the node that took the request. So a client reads its own write there.

One snapshot:

1. `kv_server/snapshot_scheduler.py` decides when; a forked child (`node/system/forked_job.py`) writes it.
2. `kv_server/snapshot_files.py` keeps the newest two.
3. `consensus/snapshot_coordinator.py` purges the log that they replace.
4. `consensus/snapshot_sender.py` sends one to a node whose next entry is purged.
5. `consensus/snapshot_receiver.py` takes it in; `log_writer/snapshot_io.py` writes it to disk there.

Each folder is one running thing; start reading at its `handler.py`. The `handler.py` of this folder defines what a handler is. The
folders never import one another: they exchange the messages of `wire/local.py`. Only `start.py` and `wiring.py` import several.
"""
