"""Flow control of the etcd port: the connection to the kv-server, and the queues in which a request can wait."""
