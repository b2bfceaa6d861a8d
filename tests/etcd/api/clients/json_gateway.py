"""Runs the scenario of `python_etcd3.py` with etcd3gw, a JSON client, connected to a follower."""

import sys

import etcd3gw

host, port = sys.argv[1].split(",")[0].split(":")
client = etcd3gw.client(host, int(port), api_path="/v3/")
events, cancel = client.watch_prefix("/tasks/")
assert client.create("/tasks/a", "1")
assert not client.create("/tasks/a", "2")
lease = client.lease(30)
client.put("/tasks/b", "1", lease=lease)
lock = client.lock("two", ttl=30)
assert lock.acquire()

print("kill", flush=True)
sys.stdin.readline()

assert client.replace("/tasks/a", "1", "2")
assert lease.refresh() > 20
assert lease.keys() == [b"/tasks/b"]
assert lock.is_acquired()
assert lock.release()
assert client.delete("/tasks/b")
assert [value for value, _ in client.get_prefix("/tasks/")] == [b"2"]
received_events = [(event.get("type"), event["kv"]["key"]) for _, event in zip(range(4), events, strict=False)]
assert received_events == [(None, b"/tasks/a"), (None, b"/tasks/b"), (None, b"/tasks/a"), ("DELETE", b"/tasks/b")], (
    received_events
)
cancel()
print("done", flush=True)
