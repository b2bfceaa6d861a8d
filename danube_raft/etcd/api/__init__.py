"""The etcd process: serves the etcd v3 API in front of this node's kv-server. It runs only if `etcd_listen` is set.

    clients ── gRPC or JSON ──► `danube_raft/etcd/grpc/` ──► services ── ZeroMQ ──► kv-server

    proto/, messages.py   the API definition, and the message classes built from it
    procedure.py, execution.py    how a service talks to the node; runs such a procedure
    client.py, unary.py   the caller of a service; a call with one request and one response
    kv.py, lease.py, cluster.py, maintenance.py, locks.py, election.py     the services
    auth/         the Auth service, logins, and the credentials of each request
    queue_scan.py     finds a waiter in a lock queue that is too long for the node's index
    txn.py        transactions
    request_limits.py     etcd's limits on the size of a request
    watches/      the Watch service
    range_stream.py   a range, sent page by page
    snapshot.py, snapshot_export.py   snapshots in etcd's file format, and the child process that writes them
    health.py, probes.py      gRPC's health service; `/health`, `/livez` and `/readyz`
    unsupported.py    errors for unsupported calls, with alternatives
    records.py    shared conversions: headers, records, key ranges and errors
    flow/         flow control: the connection to the kv-server, and the queues in which a request can wait
    gateway.py, websocket_gateway.py    the JSON gateway; its streams over WebSocket
    front.py      routes requests, and tracks whether there is a leader
    redirects.py  moves the Go client away from a node that cannot serve it
    retries.py    recognizes that client's retries
    monitoring.py     serves `/metrics`, and routes the requests at `etcd_metrics_listen`
    startup_probes.py     serves that address while a new node waits for its cluster
    sockets.py    binds the URLs
    tls.py, auto_tls.py   load and reload the certificates; generate a self-signed one
    scrapes.py    fetches the node's metrics from the supervisor
    process.py    process lifecycle

A service returns a procedure: a generator that yields requests to the node, receives their replies, and returns the
response for its client. It reads like sequential code, and costs little more than callbacks.

Rules:
- The only state is caches, rate limits and per-connection state. The process may exit at any time without affecting the
  node's other processes.
- It communicates only with its own node, and does not retry a request that may have had an effect, because etcd
  clients have their own retry logic.
- A request is sent again only after an error, never because its response is slow. A call that was cancelled or has
  expired starts no more work, except to clean up.
- Watches and keep-alives survive the failure of anything but this process, because Danube brokers up to 0.7.3 never
  reopen them. Only the Go client, which does, is moved to another node.
"""
