"""The interpreter exits when the application's code finishes, even if store objects are still open."""

import sys

import pytest

from tests.support.nodes.real_node import run_command

UNCLOSED_OBJECTS_SCRIPT = """
import sys
from danube_raft import MetadataStore, errors

store = MetadataStore(sys.argv[1])

def hold(make):
    with make() as what:
        yield what

class Owner:
    def __init__(self, what):
        self.what = what
        what.open()

    def __del__(self):
        self.what.close()

left = [hold(make) for make in (
    lambda: store.lock("/locks/a"), store.lease, lambda: store.mirror("/"), store.connection,
    lambda: store.watch("/"), store.leadership, lambda: MetadataStore(sys.argv[1]),
)]
for generator in left:
    next(generator)
owners = [Owner(what) for what in (store.lock("/locks/b"), store.lease(), store.mirror("/"), store.connection())]

class Late:
    def __del__(self):
        with MetadataStore(endpoint) as another:
            another.put("/late", 1)
            try:
                another.lock("/locks/late").open()
            except errors.Rejected as error:
                print(error)

endpoint, late = sys.argv[1], Late()
print(store.count("/locks/"))
"""


@pytest.mark.process
def test_unclosed_objects_do_not_block_interpreter_exit(danube_store):
    """Python stops the threads before it collects the generators and objects that close their resources."""
    (endpoint,) = danube_store._endpoints.addresses
    process = run_command(sys.executable, "-c", UNCLOSED_OBJECTS_SCRIPT, endpoint)
    assert (process.stdout, process.stderr) == ("2\nthe Python interpreter is shutting down\n", "")
    assert danube_store.get("/late") is not None
    assert danube_store.keys("/locks/") == [], "the locks are released without waiting for their TTL"
