"""Adapts the client to the process that it runs in. Nothing here depends on the store's protocol.

claim, claim_lock, shield, with_block                               interrupts, such as Ctrl-C, at any line
loop_thread, callback_thread                                        the threads of a synchronous client
poller, executor, greenlet_wait, callback_greenlet, native_thread   gevent
"""
