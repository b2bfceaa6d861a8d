"""Under gevent, a store call blocks only the calling greenlet."""

import sys

import pytest
from real_node import run_command

PATCH_LINE = "from gevent import monkey; monkey.patch_all()\n"
IMPORT_LINE = "from danube_raft import MetadataStore\n"

GREENLET_SCRIPT = """
import sys
import gevent

with MetadataStore(sys.argv[1]) as store, store.mirror("/a") as mirror, store.watch("/a") as watch:
    first, second = store.lease_grant(60_000), store.lease_grant(60_000)
    store.try_lock("/locks/a", first)
    event = gevent.spawn(next, watch)
    place = gevent.spawn(store.try_lock, "/locks/a", second, wait_ms=60_000)
    # Both greenlets are now blocked.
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
@pytest.mark.parametrize(
    "preamble", [PATCH_LINE + IMPORT_LINE, IMPORT_LINE + PATCH_LINE], ids=["patched first", "loaded first"]
)
def test_waiting_greenlet_does_not_block_others(danube_node, preamble):
    process = run_command(sys.executable, "-c", preamble + GREENLET_SCRIPT, danube_node.endpoint)
    assert (process.stdout, process.stderr) == ("1 True 1\nconnected True\n", "")


CLOSE_IN_HUB_SCRIPT = """
import sys
import gevent

store = MetadataStore(sys.argv[1])
lock, watch, leadership = store.lock("/held").open(), store.watch("/a"), store.leadership()
with MetadataStore(sys.argv[1]) as observer:
    for resource in lock, leadership, watch:
        gevent.get_hub().loop.run_callback(resource.close)
    assert list(watch) == []
    while observer.keys("/held/"):
        pass
    gevent.get_hub().loop.run_callback(store.close)
    while not store._pool.context.closed:
        observer.get("/a")
"""


@pytest.mark.process
def test_close_works_from_signal_handler_in_gevent_hub(danube_node):
    process = run_command(sys.executable, "-c", PATCH_LINE + IMPORT_LINE + CLOSE_IN_HUB_SCRIPT, danube_node.endpoint)
    assert (process.returncode, process.stderr) == (0, "")
