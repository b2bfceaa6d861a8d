"""A handle that is not open raises an error that says how to open it, unless it has a true answer.

The tables cover every handle that a store returns and every public member, so a new one needs a decision here.
"""

import asyncio
import inspect
import logging
import operator
import re
import threading
from contextlib import asynccontextmanager, suppress

import pytest

import danube_raft
from danube_raft import AsyncMetadataStore, Key, MetadataStore, State, errors, when
from danube_raft.client.core.link import yield_control
from danube_raft.client.state import HOW_TO_OPEN

LIMIT_S = 30
TTL_MS = 60_000
RAISES = object()
"""In a table of members: the use raises an error that says how to open the handle."""

HANDLES = {
    "Connection": lambda store: store.connection(),
    "Mirror": lambda store: store.mirror("/m/"),
    "Lease": lambda store: store.lease(TTL_MS),
    "Lock": lambda store: store.lock("/lock", ttl_ms=TTL_MS),
    "campaign": lambda store: store.election("/lock").campaign("me", ttl_ms=TTL_MS),
}
NEED_NO_OPENING = {"MetadataStore", "Watch", "LeadershipHandle", "Election", "Observer"}
"""These start when they are created or first used."""
LIFECYCLE_MEMBERS = {"open", "close", "aclose"}

CONNECTION_MEMBERS = {"state": State.LOST, "add_listener": None}
LEASE_MEMBERS = {**CONNECTION_MEMBERS, "ttl_ms": TTL_MS, "left_ms": 0, "id": 0, "check": RAISES}
LOCK_MEMBERS = {**LEASE_MEMBERS, "token": 0, "key": RAISES, "fence": RAISES, "proclaim": RAISES}
MIRROR_MEMBERS = {
    **CONNECTION_MEMBERS,
    "revision": 0,
    "size_bytes": 0,
    **dict.fromkeys(["get", "keys", "items", "values", "copy", "children", "wait"], RAISES),
}
MEMBERS = {
    "Connection": CONNECTION_MEMBERS,
    "Mirror": MIRROR_MEMBERS,
    "Lease": LEASE_MEMBERS,
    "Lock": LOCK_MEMBERS,
    "campaign": LOCK_MEMBERS,
}
ARGUMENTS = {"add_listener": (id,), "get": ("/m/a",), "wait": (1_000, 0), "proclaim": (1,)}
MIRROR_OPERATORS = [list, dict, operator.itemgetter("/m/a"), lambda mirror: "/m/a" in mirror]
OPERATORS = {"Connection": [], "Mirror": MIRROR_OPERATORS}
LEASE_OPERATORS = [int, operator.index]

STORE_CALLS_WITH_LEASE = {
    "put": lambda lease: (("/a", 1), {"lease": lease}),
    "compare_and_swap": lambda lease: (("/a", None, 1), {"lease": lease}),
    "update": lambda lease: (("/a", str), {"lease": lease}),
    "put_many": lambda lease: (({"/a": 1},), {"lease": lease}),
    "lease_grant": lambda lease: ((TTL_MS,), {"lease": lease}),
    "try_lock": lambda lease: (("/a", lease), {}),
    **dict.fromkeys(
        ["lease_keep_alive", "lease_revoke", "lease_time_to_live", "lease_keys"], lambda lease: ((lease,), {})
    ),
}
TRANSACTION_PARTS_WITH_LEASE = [
    lambda lease: Key("/a").put(1, lease=lease),
    lambda lease: Key("/a").attach(lease),
    lambda lease: Key("/a").has(lease=lease),
    lambda lease: Key("/a").lease == lease,
]


async def call(method, *args, **kwargs):
    """Call a method of either client."""
    if inspect.iscoroutinefunction(method):
        return await method(*args, **kwargs)
    return await asyncio.to_thread(method, *args, **kwargs)


async def close(handle):
    await call(getattr(handle, "aclose", None) or handle.close)


def raises_how_to_open(error_type=errors.Rejected):
    return pytest.raises(error_type, match=re.escape(HOW_TO_OPEN))


async def use_member(handle, name):
    result = getattr(handle, name)
    if callable(result):
        result = await call(result, *ARGUMENTS.get(name, ()))
    # A view of the keys reads the mirror only when it is used.
    return list(result) if name == "keys" else result


async def check_unopened(handle, kind):
    for name, expected in MEMBERS[kind].items():
        if expected is RAISES:
            with raises_how_to_open():
                await use_member(handle, name)
        else:
            assert await use_member(handle, name) == expected, name
    for apply_operator in OPERATORS.get(kind, LEASE_OPERATORS):
        with raises_how_to_open():
            apply_operator(handle)
    assert type(handle).__name__ in repr(handle)


def check_looks_empty(mirror):
    """Check the uses that read no keys."""
    assert (len(mirror), bool(mirror)) == (0, False)
    assert mirror == {}
    assert [None, {"/m/a": 1}, mirror].index(mirror) == 2
    assert logging.LogRecord("", logging.INFO, "", 0, "%s", (mirror,), None).getMessage() == repr(mirror)


async def check_open_has_failed(mirror, store):
    await check_unopened(mirror, "Mirror")
    for apply_operator in len, lambda mirror: mirror == {}:
        with pytest.raises(errors.Rejected, match="failed to open with"):
            apply_operator(mirror)
    assert not mirror
    assert [None, store.mirror("/m/"), mirror].index(mirror) == 2
    assert logging.LogRecord("", logging.INFO, "", 0, "%s", (mirror,), None).getMessage() == repr(mirror)


@pytest.fixture(params=[MetadataStore, AsyncMetadataStore])
def open_client(request):
    @asynccontextmanager
    async def open_client(endpoint, **settings):
        store = request.param(endpoint, **settings)
        try:
            async with asyncio.timeout(LIMIT_S):
                yield store
        finally:
            await close(store)

    return open_client


def test_tables_cover_all_handles():
    # Each handle has a class in both clients.
    handle_names = {name.removeprefix("Async") for name in danube_raft.__all__ if name.startswith("Async")}
    assert handle_names == (HANDLES.keys() - {"campaign"}) | NEED_NO_OPENING
    assert not any(hasattr(getattr(danube_raft, name), "open") for name in NEED_NO_OPENING)


def test_tables_cover_all_store_methods_that_take_leases():
    methods = [member for member in inspect.getmembers(MetadataStore, inspect.isfunction) if member[0][0] != "_"]
    names = {name for name, method in methods if {"lease", "leases"} & inspect.signature(method).parameters.keys()}
    assert names == {*STORE_CALLS_WITH_LEASE, "lock"}, "`lock` takes no ID, and has its own tests"


@pytest.mark.parametrize("kind", HANDLES)
async def test_never_opened_handle_gives_no_wrong_result(open_client, node, kind):
    async with open_client(node.endpoint) as store:
        handle = HANDLES[kind](store)
        assert {name for name in dir(type(handle)) if name[0] != "_"} - LIFECYCLE_MEMBERS == MEMBERS[kind].keys()
        await check_unopened(handle, kind)
        await close(handle)


@pytest.mark.parametrize("kind", sorted(HANDLES.keys() - {"Connection"}))
async def test_opening_or_failed_handle_gives_no_wrong_result(open_client, node, monkeypatch, kind):
    """A connection is missing here, because it opens even if no node responds."""
    async with open_client(node.endpoint) as store:
        has_started = threading.Event()
        may_fail = threading.Event()

        async def fail_request(*_args, **_kwargs):
            has_started.set()
            await call(may_fail.wait, LIMIT_S)
            raise errors.NoConnection

        monkeypatch.setattr(AsyncMetadataStore, "_call", fail_request)
        handle = HANDLES[kind](store)
        opening = asyncio.create_task(call(handle.open))
        assert await call(has_started.wait, LIMIT_S)
        await check_unopened(handle, kind)

        may_fail.set()
        with pytest.raises(errors.NoConnection):
            await opening
        if kind == "Mirror":
            await check_open_has_failed(handle, store)
            await close(handle)
            assert not handle, "`if mirror: mirror.close()` must not replace the error of `open`"
        else:
            await check_unopened(handle, kind)


async def test_unopened_mirror_can_be_logged_and_compared(open_client, node):
    async with open_client(node.endpoint) as store:
        mirror = store.mirror("/m/")
        check_looks_empty(mirror)
        assert mirror == store.mirror("/other/")
        await check_unopened(mirror, "Mirror")


async def test_loading_mirror_reports_no_key_as_missing(open_client, danube_node):
    async with open_client(danube_node.endpoint) as store:
        await call(store.put, "/m/a", 1)
        mirror = store.mirror("/m/")
        is_async = isinstance(store, AsyncMetadataStore)
        opening = asyncio.create_task(mirror.open() if is_async else asyncio.to_thread(mirror.open))
        while not opening.done():
            with suppress(errors.Rejected):
                assert "/m/a" in mirror
            await yield_control()
        await opening
        assert mirror == {"/m/a": await call(store.get, "/m/a")}
        assert mirror != store.mirror("/m/")
        await close(mirror)


async def test_unopened_lease_is_rejected_wherever_it_is_passed(open_client, danube_node):
    async with open_client(danube_node.endpoint) as store:
        for lease in store.lease().id, store.lock("/lock").id, store.lease(), store.lock("/lock"):
            for name, build_arguments in STORE_CALLS_WITH_LEASE.items():
                args, kwargs = build_arguments(lease)
                with raises_how_to_open(errors.InvalidArgument):
                    await call(getattr(store, name), *args, **kwargs)
            for build_part in TRANSACTION_PARTS_WITH_LEASE:
                with raises_how_to_open(errors.InvalidArgument):
                    build_part(lease)
        assert await call(store.keys, "/") == []

        await call(lease.open)
        await call(store.txn, when(lease.fence).then(Key("/a").put(1, lease=lease)))
        assert (await call(store.get, "/a")).lease == lease.id
        await close(lease)


async def test_lock_whose_wait_failed_yields_no_fence(open_client, danube_node, danube_store):
    async with open_client(danube_node.endpoint) as store:
        lock = store.lock("/lock", wait_ms=0)
        with danube_store.lock("/lock"), pytest.raises(errors.Timeout):
            await call(lock.open)
        assert (lock.token, lock.state) == (0, State.LOST)
        for name in "fence", "check":
            with raises_how_to_open(errors.LeaseNotFound):
                await use_member(lock, name)
        with pytest.raises(errors.LeaseNotFound):
            await call(store.put, "/a", 1, lease=lock)


async def test_mirror_whose_first_call_failed_starts_anew(open_client, danube_node):
    keys_by_call = []

    def on_change(events):
        keys_by_call.append([event.key for event in events])
        assert list(mirror) == ["/m/a"]
        if len(keys_by_call) == 1:
            raise errors.InvalidArgument

    async with open_client(danube_node.endpoint) as store:
        await call(store.put, "/m/a", 1)
        mirror = store.mirror("/m/", on_change=on_change)
        with pytest.raises(errors.InvalidArgument):
            await call(mirror.open)
        await check_open_has_failed(mirror, store)
        await call(mirror.open)
        assert (len(mirror), keys_by_call) == (1, 2 * [["/m/a"]])
        await close(mirror)


async def test_mirror_whose_open_was_cancelled_raises_until_it_has_loaded(danube_node):
    is_called = asyncio.Event()

    async def hang_once(_events):
        if not is_called.is_set():
            is_called.set()
            await asyncio.Future()

    async with asyncio.timeout(LIMIT_S), AsyncMetadataStore(danube_node.endpoint) as store:
        await store.put("/m/a", "old")
        mirror = store.mirror("/m/", on_change=hang_once)
        opening = asyncio.create_task(mirror.open())
        await is_called.wait()
        opening.cancel()
        await asyncio.wait([opening])
        await store.put("/m/a", "new")
        await check_open_has_failed(mirror, store)

        opening = asyncio.create_task(mirror.open())
        await yield_control()
        with raises_how_to_open():
            mirror.get("/m/a")
        await opening
        assert mirror["/m/a"].value == "new"
        await mirror.aclose()


async def test_wait_may_start_before_mirror_opens(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        revision = (await store.put("/m/a", 1)).revision
        mirror = store.mirror("/m/")
        await asyncio.gather(mirror.wait(revision, 1_000 * LIMIT_S), mirror.open())
        await mirror.aclose()
