"""Flow control: who is served next, how much may be in flight, and how much memory the waiting may take.

1. **One ticket** (`ticket.py`). A request gets its user, connection, deadline and cost where it enters, and keeps them.
2. **One queue** (`queue.py`). Wherever requests wait, users get equal shares, and so do the connections of each user.
   Renewals, revocations, unlocks and probes pass the queues.
3. **Credit** (`window.py`). Work that has started cannot be withdrawn, and delays all later work. So a sender starts
   only what completes within a target latency. The rest waits before it, where a rejection is cheap and has no effect.
   No process of a node rejects another's request because a queue is long.
4. **One account** (`memory.py`). Memory in transit draws on shares of what the store leaves of the node's limit.
5. **A limit instead of a mechanism** (`wire/limits.py`). No single request is so large that it needs pacing.

A request that finds every queue empty passes them with a comparison. No step scans the waiting requests.

    etcd client ─► call queue ─► call window ─► kv-server ─► proposal queue ─► proposal window ─► consensus
                                                    ▲
    native client ──────────────────────────────────┘

This package does no I/O and reads no clock. `etcd/api/flow/` and `node/kv_server/` apply it.
"""
