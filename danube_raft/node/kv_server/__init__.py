"""The kv-server: serves a node's clients from its replica of the state.

`handler.py` routes each request and message to a service:

| request | service |
|---|---|
| any | `body_splitter.py` (decoding), `access.py` (authentication and authorization), `admission.py` (limits) |
| write | `writes.py`, preceded by `deletes.py` or `client_compactions.py` if the request may drop many versions |
| read | `reads.py`; `user_queries.py` for users and roles |
| lock | `locks.py` |
| watch | `watches.py`; `key_waiters.py` holds long polls and lock requests |
| snapshot download | `snapshot_scheduler.py`, `snapshot_files.py` |
| status, load | `status.py`, `usage_service.py`; `member_reports.py` for those of other members |
| membership, leader | `members.py`, `leadership.py` |

In the background, the kv-server expires leases and compacts the history (`housekeeping.py`), compares its state with
the other replicas (`digests.py`), and publishes its etcd URL (`etcd_url.py`). The state machine belongs in `kv/`.

Invariants of all services (`service.py`):

- **The error type defines the outcome of a write.** Rejected: it was not applied and never will be. Uncertain: it may
  have been applied, or may still be.
- **Every queue is bounded**, in total and per user (`queues.py`). A request beyond the limit fails with Overloaded, so
  memory use stays bounded.
- **Event-loop iterations (`tick`) are short.** Work that exceeds the budget is deferred to the next iteration.
"""
