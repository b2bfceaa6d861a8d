"""Under gevent, a store call blocks only the calling greenlet."""

import sys

import pytest
from real_node import run_command

PATCH = "from gevent import monkey; monkey.patch_all()\n"
IMPORT = "from danube_raft import MetadataStore\n"

PROGRAM = """
import sys
import gevent

with MetadataStore(sys.argv[1]) as store, store.mirror("/a") as mirror, store.watch("/a") as watch:
    first, second = store.lease_grant(60_000), store.lease_grant(60_000)
    store.try_lock("/locks/a", first)
    event = gevent.spawn(next, watch)
    place = gevent.spawn(store.try_lock, "/locks/a", second, wait_ms=60_000)
    # Both wait now, for what follows.
    gevent.sleep(0.1)
    assert not event.ready() and not place.ready()
    mirror.wait(store.put("/a", 1).revision)
    store.lease_revoke(first)
    print(event.get().value, bool(place.get()), mirror["/a"].value)
    with store.lock("/locks/b") as lock, store.leadership() as leadership:
        while not leadership.is_leader:
            leadership.wait(1_000)
        print(lock.state.value, leadership.is_leader)
"""


@pytest.mark.process
@pytest.mark.parametrize("begin", [PATCH + IMPORT, IMPORT + PATCH], ids=["patched first", "loaded first"])
def test_a_greenlet_that_waits_stops_no_other(danube_node, begin):
    done = run_command(sys.executable, "-c", begin + PROGRAM, danube_node.endpoint)
    assert (done.stdout, done.stderr) == ("1 True 1\nconnected True\n", "")


CLOSE_IN_HUB = """
import sys
import gevent

store = MetadataStore(sys.argv[1])
lock, watch, leadership = store.lock("/held").open(), store.watch("/a"), store.leadership()
with MetadataStore(sys.argv[1]) as observer:
    for each in lock, leadership, watch:
        gevent.get_hub().loop.run_callback(each.close)
    assert list(watch) == []
    while observer.keys("/held/"):
        pass
    gevent.get_hub().loop.run_callback(store.close)
    while not store._pool.context.closed:
        observer.get("/a")
"""


@pytest.mark.process
def test_close_works_in_the_hub_that_runs_signal_handlers(danube_node):
    done = run_command(sys.executable, "-c", PATCH + IMPORT + CLOSE_IN_HUB, danube_node.endpoint)
    assert (done.returncode, done.stderr) == (0, "")
