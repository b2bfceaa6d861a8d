"""python-etcd3, connected to a follower: keys, transactions, a watch, a lease and a lock survive a leader failover."""

import sys

import etcd3

client = etcd3.client(*sys.argv[1].split(",")[0].split(":"))
events, cancel = client.watch_prefix("/jobs/")
assert client.put_if_not_exists("/jobs/a", "1")
assert not client.put_if_not_exists("/jobs/a", "2")
lease = client.lease(30)
client.put("/jobs/b", "1", lease=lease)
lock = client.lock("one", ttl=30)
assert lock.acquire()

print("kill", flush=True)
sys.stdin.readline()

assert client.replace("/jobs/a", "1", "2")
succeeded, (records, *_) = client.transaction(
    compare=[client.transactions.value("/jobs/a") == "2", client.transactions.version("/jobs/b") > 0],
    success=[client.transactions.get("/jobs/a"), client.transactions.delete("/jobs/b")],
    failure=[],
)
assert succeeded
assert records[0][0] == b"2"
assert lease.refresh()[0].TTL > 20
assert lock.is_acquired()
assert not client.put_if_not_exists(lock.key, "")
assert lock.release()
received_events = [(type(event).__name__, event.key, event.value) for _, event in zip(range(4), events, strict=False)]
assert received_events == [
    ("PutEvent", b"/jobs/a", b"1"),
    ("PutEvent", b"/jobs/b", b"1"),
    ("PutEvent", b"/jobs/a", b"2"),
    ("DeleteEvent", b"/jobs/b", b""),
], received_events
cancel()
assert client.get_prefix_response("/jobs/").count == 1
assert len(list(client.members)) == 3
print("done", flush=True)
