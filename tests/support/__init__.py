"""Harnesses that several tests share, by purpose.

suite/          plugins for pytest and mypy, seeds, the rules for skipping, and the runner of the docs' examples
stepped/        real handlers that a test steps manually, without sockets or clocks
kv/             drivers, models and sample states of the state machine
storage/        data directories, snapshots, and the trials of crashes and corruption
nodes/          real nodes and clusters, other servers, free ports and waits
faults/         faults and abusive clients for real nodes
histories/      recorded client histories, and their checks
client/         a fake node, interrupts and applications for the Python client
etcd/           the launcher of real etcd releases, etcd's files, and the trials of the swap
credentials/    cluster keys, and the issuer of certificates
host/           namespaces, containers, users, volumes and other parts of a host
backup/         S3 servers
compatibility/  earlier releases, and their fixtures
"""
