"""Key delivery: peer certificates decide which nodes receive the cluster key.

ZeroMQ has no TLS. A node without a key therefore serves mutual TLS on its Raft port before ZeroMQ binds that port, and
nodes that have the key connect and deliver it. All later traffic is encrypted with the key, so there is no further port
and no proxy on the write path. This package runs in the supervisor's process.

    provision.py      the step of a node's start that obtains the key and starts the sender
    agreement.py      which node generates the key, and which deliveries are accepted; no I/O
    cluster_match.py  whether a key is the one that a node waits for
    receiver.py       the TLS listener of a node without a key
    restored.py       how the restores of one backup come to share a key
    sender.py         delivers the key to nodes that do not respond
    channel.py        a connection whose other end is verified
    tls_stream.py     TLS over a socket
    listeners.py      identifies whatever else listens at a Raft address
    log.py            the logger and its rate limit

Invariants:

1. A key is sent and accepted only over a `PeerChannel`, which exists only once the other end has passed all checks,
   as a server and as a client: CA, purpose, validity period, names and revocation. `raft_auto_tls` waives this.
2. The nodes of one address list never hold two different keys (`agreement.py`, with an exception for restores).
3. A key is fsynced, with mode 600, before the node uses it or passes it on.
4. A key is sent to and accepted by only a node that waits for this cluster (`cluster_match.py`).
"""
