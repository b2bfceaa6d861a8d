"""The synchronous and asynchronous stores, watches and handles have the same names, parameters, defaults and
docstrings.
"""

import inspect

import pytest

from danube_raft import (
    AsyncConnection,
    AsyncElection,
    AsyncLeadershipHandle,
    AsyncLease,
    AsyncLock,
    AsyncMetadataStore,
    AsyncMirror,
    AsyncWatch,
    Connection,
    Election,
    LeadershipHandle,
    Lease,
    Lock,
    MetadataStore,
    Mirror,
    Watch,
)

TWINS = [
    (MetadataStore, AsyncMetadataStore), (Watch, AsyncWatch), (LeadershipHandle, AsyncLeadershipHandle),
    (Connection, AsyncConnection), (Mirror, AsyncMirror), (Lease, AsyncLease), (Lock, AsyncLock), (Election, AsyncElection),
]  # fmt: skip
PLAIN = {
    MetadataStore: {"watch", "leadership", "connection", "mirror", "lease", "lock", "election"},
    Election: {"campaign"},
    Connection: {"add_listener"},
    Mirror: {"add_listener", "get", "keys", "items", "values", "copy", "children"},
    Lease: {"add_listener", "check"},
    Lock: {"add_listener", "check"},
}
"""Methods that wait for nothing, as they only hand out something, or read what is in memory."""
OWN_WORDS = {"close", "open"}
"""Whose descriptions differ, because what they do does."""


def surface(kind):
    """The public members by name, `aclose` under the name of its twin."""
    named = {name: getattr(kind, name) for name in dir(kind) if not name.startswith("_")}
    if "aclose" in named:
        named["close"] = named.pop("aclose")
    return named


def parameters(member):
    """Name, kind and default of each."""
    return [(p.name, p.kind, p.default) for p in inspect.signature(member).parameters.values()]


@pytest.mark.parametrize(("blocking", "asynchronous"), TWINS)
def test_twins_have_the_same_members(blocking, asynchronous):
    one, other = surface(blocking), surface(asynchronous)
    assert sorted(one) == sorted(other)
    assert len(one) >= 2
    for name, member in one.items():
        twin = other[name]
        assert isinstance(twin, property) == isinstance(member, property), name
        if name not in OWN_WORDS:
            assert inspect.getdoc(member) == (inspect.getdoc(twin) or "").replace("async with", "with"), name
        if isinstance(member, property):
            continue
        assert parameters(member) == parameters(twin), name
        waits = inspect.iscoroutinefunction(twin) or inspect.isasyncgenfunction(twin)
        assert waits != (name in PLAIN.get(blocking, ())), name
        assert inspect.isasyncgenfunction(twin) == inspect.isgeneratorfunction(member), name


def test_both_stores_are_opened_alike():
    assert parameters(MetadataStore.__init__) == parameters(AsyncMetadataStore.__init__)


@pytest.mark.parametrize(("blocking", "asynchronous"), [twins for twins in TWINS if twins[0] is not Election])
def test_both_are_contexts(blocking, asynchronous):
    assert hasattr(blocking, "__enter__")
    assert hasattr(asynchronous, "__aenter__")
