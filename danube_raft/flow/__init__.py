"""Flow control: who is served next, how much may be in flight, and how much memory the waiting may take.

1. **One ticket** (`ticket.py`). A request gets its user, connection, deadline and cost when a process starts it, and
   keeps them there. The etcd port passes the first three to the kv-server.
2. **One queue** (`queue.py`). Users get equal shares, and so do the connections of each user. Renewals, revocations,
   unlocks and probes pass the queues. Only proposals have their own (`write_turns.py`), because users share a batch.
3. **A window** (`window.py`). Work that has started cannot be withdrawn, and delays all later work. So a sender starts
   only what completes within a target latency. The rest waits before it, where a rejection is cheap and has no effect.
   The kv-server drops a request of the etcd port only if it would be late.
4. **One account** (`memory.py`). Memory in transit draws on shares of what the store leaves of the node's limit.
   Started writes count against the store instead, and wait if they might fill it (`memory_waiters.py`).
   Bytes on a link are memory and not work, and a connection that holds too many waits alone (`credit.py`).
5. **A limit instead of a mechanism** (`wire/limits.py`). No single request is so large that it needs pacing.

A request that finds every queue empty passes them with a comparison. No step scans the waiting requests.

    etcd client ─► call queue ─► call window ─► batcher ─► kv-server ─► proposal queue ─► proposal window ─► consensus
                                                               ▲
    native client ─────────────────────────────────────────────┘

This package does no I/O and reads no clock. `etcd/api/flow/` and `node/kv_server/` apply it.
"""
