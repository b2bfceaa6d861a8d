"""The kv-server: serves the clients of a node from its copy of the state. `handler.py` passes each request and message to a service.

| a client | service |
|---|---|
| sends any request | `access.py`: may this user do it? `admission.py`: can this node serve it now? |
| writes | `writes.py`; `deletes.py` first, if it may delete many keys |
| reads | `reads.py` |
| waits for a lock | `locks.py` |
| watches | `watches.py`; `key_waiters.py` holds its polls, and the requests for locks |
| saves a snapshot | `snapshots.py`, `snapshot_files.py` |
| asks for the nodes, their load and the leader | `admin.py` |

By itself, the kv-server expires leases and compacts the history (`housekeeping.py`), and compares its state with that of the other
nodes (`digests.py`).

Rules for all services (`service.py`):

- **The type of an error tells what happened to a write.** Rejected: it was not applied, and never will be. Uncertain: it may be.
- **Whatever waits is limited**, for each user as well. Above the limit a request gets Overloaded, and the process does not grow.
- **No turn takes long.** What does not fit into its budget waits for the next one.
"""
