"""Adapts the client to the process that it runs in. Nothing here depends on the store's protocol.

claim, claim_lock, shield, with_block                                interrupts, such as Ctrl-C, at any line
poller, executor, greenlet_wait, greenlet_callbacks, native_thread   gevent
"""
