"""The Python client: `MetadataStore`, `AsyncMetadataStore`, and their argument and result types.

    record, value, transaction, state    the types that applications use; pickles refer to these module paths
    core/                                what both clients share: operations, retries, sessions, connections
    aio/                                 the asyncio client
    sync/                                the synchronous client, with mostly the same module names
    runtime/                             support for threads, interrupts and gevent

Watches, mirrors, leases, locks and the other handles need background work, which is implemented once, in `aio/`. The
synchronous store runs that code in a thread (`sync/background.py`).

`scripts/derive.py` generates `store`, `requests` and `election` in `sync/` from the modules in `aio/`.
From the rest of the project, the client imports only `wire`, `net` and `errors`.
"""
