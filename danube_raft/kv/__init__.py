"""The replicated state machine. Start with `machine.py`, which applies committed entries.

| topic | files |
|---|---|
| the parts of the state, and its quota | `state.py` |
| keys and their version history | `record.py`, `history.py`, `chains.py` |
| the time, cause and sender of each revision | `audit.py` |
| transactions | `transaction.py` |
| the estimated work of a write | `work.py` |
| leases and TTLs | `leases.py` |
| locks, and the index of their queues | `locks.py`, `lock_index.py` |
| deduplication of retried writes | `sessions.py`, `expired_sessions.py`, `results.py` |
| the rule by which users share a bounded table | `fair_share.py` |
| users, permissions and reserved keys | `users.py`, `accounts.py`, `permissions.py`, `reserved.py` |
| writes that a full store still accepts | `quota.py` |
| reads and watches | `reads.py`, `counts.py`; `watches.py`, `events.py` |
| lookup of events and watches by key | `event_index.py`, `prefixes.py` |
| snapshot encoding | `snapshot.py`, `restorer.py`, `snapshot_reader.py` |

Invariants of the whole package:

- **Every replica has the same state, byte for byte.** Snapshots and digests depend on this. No code here performs I/O
  or depends on a clock, a random source, a setting or the iteration order of a set. Error messages are never part of
  the state, but the `details` of a rejection are (`results.py`).
- **Two releases apply the same entries** during a rolling upgrade. Any change to the outcome of an entry requires a new
  feature level (`limits.py`).
- **All replicas apply an entry at about the same time**, and serve no clients while they do. Every entry must therefore
  be quick to apply. Large deletes and compactions are split into chunks.
- **Object identity matters.** The current record of a key and the event that wrote it are the same object, and the code
  uses `is` to distinguish it from equal tuples. A compiler that copies tuples, such as mypyc, would change the bytes of
  a snapshot.
"""
