"""What serves etcd's users. It builds on the store, which never imports it.

api/     the optional etcd process: translates etcd's API into requests to the kv-server
grpc/    the server for gRPC and HTTP on which that process runs
files/   reads and writes etcd's database, snapshots and WAL
swap/    creates a cluster from the data directories of a stopped etcd cluster

etcd's member table, users and roles are replicated data, and so belong in `kv/` and `node/consensus/`.
"""
