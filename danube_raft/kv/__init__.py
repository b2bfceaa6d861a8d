"""The state machine: what the committed entries make of an empty store. `machine.py` applies them; start reading there.

| question | file |
|---|---|
| What is a key, now and in the past? | `record.py`, `history.py` |
| When does a key with a TTL end? | `leases.py` |
| Who holds a lock? | `locks.py` |
| Why does a repeated write happen once? | `sessions.py`, `results.py` |
| Who may do what? | `users.py`, `reserved.py` |
| What does a full store still take? | `quota.py` |
| What does a read or a watch return? | `reads.py`, `counts.py`; `watches.py`, `events.py` |
| How are the events of a key, and the watches of a key, found? | `event_index.py`, `prefixes.py` |
| What is in a snapshot? | `snapshot.py` |

Rules for the whole folder:

- **Every replica has the same state, byte for byte.** Snapshots and digests compare the bytes. So nothing here reads a clock, a random
  source, a setting or the order of a set, and no text of an error is part of the state.
- **Two versions apply the same entries** while a cluster is updated. What changes the result of an entry needs a new feature level
  (`limits.py`).
- **All replicas apply an entry at the same time**, and none of them serves clients meanwhile. So an entry must not take long: large
  deletes and compactions come in parts.
- **Identity counts.** The present record of a key and the event that wrote it are one object, and `is` tells them from equal ones. A
  compiler that copies tuples, such as mypyc, would change the bytes of a snapshot.
"""
