"""The Python client: `MetadataStore`, `AsyncMetadataStore`, and what they take and return.

    threads         tasks               both
    store           async_store         operation: each request and how to read its reply; record, value: what it returns;
                                        comparison: writes that depend on a value
    requests        async_requests      cluster: which cluster the endpoints belong to
    bulk            async_bulk          pipeline: the window of put_many, get_many and txn_many; multiplexer: many calls per connection
    channel         async_channel       call: attempts and deadlines; endpoints, session: what all calls share; link: one connection
    watch           async_watch         watch_connection, watch_protocol: a watch with and without its socket
    leadership      async_leadership    attachment: which node leads, as one node sees it
    mirror          async_mirror        contents: what a mirror has in memory
    lease           async_lease
    election        async_election
    kept            async_kept          state: CONNECTED, SUSPENDED, LOST

Mirrors, connections, leases and locks work in the background, and are written for tasks. A synchronous store runs them in a thread of its
own (`background`).

`scripts/derive.py` writes `store`, `requests`, `bulk`, `administration` and `election` from their asynchronous twins. Besides ZeroMQ, the client
imports only `wire` and `errors`.
"""
