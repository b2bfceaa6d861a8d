"""The etcd process: serves the etcd v3 API in front of the kv-server of this node. On only with `etcd_listen`.

    clients ── gRPC or JSON ──► `danube_raft/grpc/` ──► services ── ZeroMQ ──► kv-server

    messages.py   all messages
    service.py    what a service is, and how it runs
    kv.py, lease.py, cluster.py, maintenance.py, locks.py, election.py     the services
    auth/         the Auth service, logins, and the credentials of each request
    txn.py        transactions
    watches/      the Watch service
    range_stream.py   a range, sent page by page
    health.py, probes.py, metrics.py     gRPC's health service; `/health`, `/livez` and `/readyz`; `/metrics`
    unsupported.py    why a call is not served, and what to use instead
    records.py    what they share: headers, records, spans and errors
    pages.py      the limit for what reads keep
    gateway.py    the same calls as JSON
    front.py      takes each request, and finds what serves it; tracks whether there is a leader
    tls.py        loads and reloads the certificates
    scrapes.py    fetches the node's metrics from the supervisor
    process.py    the life of the process

A service is a generator. It yields requests for the node, gets the answers, and returns the answer to its client. So it reads like a plain function,
and costs next to nothing more than callbacks.

Rules:
- The process has no state but caches, rate limits and what belongs to open connections. It may end at any time, and takes no other process with it.
- It talks to its own node only, and repeats nothing that has an effect: etcd's clients have their own retries.
- A watch and a keep-alive outlive everything but this process. Brokers of Danube up to 0.7.3 never begin them again.
"""
