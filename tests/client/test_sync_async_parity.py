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
    AsyncObserver,
    AsyncWatch,
    Connection,
    Election,
    LeadershipHandle,
    Lease,
    Lock,
    MetadataStore,
    Mirror,
    Observer,
    Watch,
)

SYNC_ASYNC_PAIRS = [
    (MetadataStore, AsyncMetadataStore), (Watch, AsyncWatch), (LeadershipHandle, AsyncLeadershipHandle),
    (Connection, AsyncConnection), (Mirror, AsyncMirror), (Lease, AsyncLease), (Lock, AsyncLock),
    (Election, AsyncElection), (Observer, AsyncObserver),
]  # fmt: skip
NON_BLOCKING_METHODS = {
    MetadataStore: {"watch", "leadership", "connection", "mirror", "lease", "lock", "election", "with_options"},
    Election: {"campaign", "observe"},
    Connection: {"add_listener"},
    Mirror: {"add_listener", "get", "keys", "items", "values", "copy", "children"},
    Lease: {"add_listener", "check"},
    Lock: {"add_listener", "check"},
}
"""Methods that are not coroutines in the asyncio client, because they only create an object or read memory."""
DIFFERENT_DOCSTRINGS = {"close", "open"}
"""Methods whose behaviour differs between the clients."""


def public_members(cls):
    """Return the public members by name, with `aclose` under the name `close`."""
    members = {name: getattr(cls, name) for name in dir(cls) if not name.startswith("_")}
    if "aclose" in members:
        members["close"] = members.pop("aclose")
    return members


def parameters(member):
    """Return the name, kind and default of each parameter."""
    return [
        (parameter.name, parameter.kind, parameter.default)
        for parameter in inspect.signature(member).parameters.values()
    ]


@pytest.mark.parametrize(("sync_class", "async_class"), SYNC_ASYNC_PAIRS)
def test_sync_and_async_classes_have_same_members(sync_class, async_class):
    sync_members, async_members = public_members(sync_class), public_members(async_class)
    assert sorted(sync_members) == sorted(async_members)
    assert len(sync_members) >= (1 if sync_class is Observer else 2)
    for name, member in sync_members.items():
        async_member = async_members[name]
        assert isinstance(async_member, property) == isinstance(member, property), name
        if name not in DIFFERENT_DOCSTRINGS:
            assert inspect.getdoc(member) == (inspect.getdoc(async_member) or "").replace("async with", "with"), name
        if isinstance(member, property):
            continue
        assert parameters(member) == parameters(async_member), name
        is_async = inspect.iscoroutinefunction(async_member) or inspect.isasyncgenfunction(async_member)
        assert is_async != (name in NON_BLOCKING_METHODS.get(sync_class, ())), name
        assert inspect.isasyncgenfunction(async_member) == inspect.isgeneratorfunction(member), name


def test_sync_and_async_stores_have_same_constructor():
    assert parameters(MetadataStore.__init__) == parameters(AsyncMetadataStore.__init__)


@pytest.mark.parametrize(
    ("sync_class", "async_class"), [twins for twins in SYNC_ASYNC_PAIRS if twins[0] is not Election]
)
def test_sync_and_async_classes_are_context_managers(sync_class, async_class):
    assert hasattr(sync_class, "__enter__")
    assert hasattr(async_class, "__aenter__")
