"""Two PostgreSQL cluster members using Patroni's etcd backend: leader election, failover and configuration.

The node that Patroni's leader is connected to is killed. Patroni must switch to another node without losing its lease.
The optional second and third arguments are a user name and its password.
"""

import json
import sys
from threading import Event

from patroni.dcs import get_dcs


def connect_member(name):
    """Create Patroni's etcd backend from its settings."""
    common = {"scope": "orders", "namespace": "/service", "loop_wait": 2, "ttl": 20, "retry_timeout": 10}
    login = dict(zip(("username", "password"), sys.argv[2:], strict=False))
    return get_dcs({"etcd3": {"hosts": sys.argv[1].split(","), **login}, "name": name, **common})


def wait_until(condition):
    """Wait until a condition holds. Each member caches the keys, and a watch updates that cache."""
    while not condition():
        Event().wait(0.02)


first, second = connect_member("first"), connect_member("second")
assert first.initialize(sysid="1")
assert not second.initialize(sysid="2")
assert first.touch_member({"role": "primary"})
assert second.touch_member({"role": "replica"})
assert first.attempt_to_acquire_leader()
assert not second.attempt_to_acquire_leader()
assert first.set_config_value(json.dumps({"ttl": 20}))

lease = first.get_cluster().leader.session
print("kill", first._client._base_uri.rpartition("/")[2], flush=True)
sys.stdin.readline()

assert first.update_leader(first.get_cluster(), 100)
cluster = first.get_cluster()
assert (cluster.leader.name, cluster.leader.session) == ("first", lease)
wait_until(lambda: second.get_cluster().status.last_lsn == 100)
version = cluster.config.version
assert second.set_config_value(json.dumps({"ttl": 30}), version)
assert not first.set_config_value(json.dumps({"ttl": 40}), version)

# The second member is notified immediately that there is no leader.
second.event.clear()
assert first.delete_leader(first.get_cluster().leader, 200)
assert second.watch(None, 10)
assert second.attempt_to_acquire_leader()
assert second.get_cluster().leader.name == "second"
assert second.delete_cluster()
print("done", flush=True)
