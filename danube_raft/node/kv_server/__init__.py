"""The kv-server: serves a node's clients from its replica of the state.

`handler.py` decodes each request, checks its limits (`admission.py`) and permissions, and passes it to a service.
**`routes.py` lists the service that owns each operation.** The state machine belongs in `kv/`.

| package | purpose | start at |
|---|---|---|
| `clients/` | what all requests share: decoding, authorization, queues, statistics | `requests.py`, `access.py` |
| `data/` | reads, writes, locks and watches | `writes.py`, `reads.py` |
| `cleanup/` | lease expiry, compaction, pacing of large deletes, the memory limit | `housekeeping.py` |
| `cluster/` | members, leadership, feature level, quota, digests, the etcd URL | `members.py` |
| `background/` | snapshots, and the jobs that process the whole state | `snapshot_scheduler.py`, `jobs.py` |
| `reports/` | status, diagnostics and load, of this node or another member | `status.py` |

Invariants of all services (`service.py`):

- **The error type defines the outcome of a write.** Rejected: it was not applied and never will be. Uncertain: it may
  have been applied, or may still be.
- **Every queue is bounded**, in total and per access key (`clients/queues.py`). A request beyond the limit fails with
  Overloaded. The node's own processes bound what they send instead.
- **Event-loop iterations (`tick`) are short.** Work that exceeds the budget is deferred to the next iteration.

A *turn* is a client's place in a fair queue. A *pause* is time that is left idle after expensive work.
"""
