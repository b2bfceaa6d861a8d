"""A node's ZeroMQ sockets and the event loop that polls them. Start at `loop.py`.

- A socket is never used by two threads at once or in a forked child, because libzmq supports neither.
- No call blocks, because one slow peer would otherwise stall the process. The exception is `LoopbackClient.request`,
  which runs in its own thread.
- `LINGER` is bounded, because a process could otherwise hang on exit.
- Both the size and the number of received frames are limited, because ZeroMQ's own limit applies per frame, not per
  message. Malformed messages are dropped and counted in `counters`, which `status` shows.
- Decisions based on a message's content belong in the handlers, not here.
- Queues are short, and a disconnected link rejects messages. By default ZeroMQ would queue them and deliver them
  minutes later.
- A sender is identified by its connection's public key, never by its routing ID, which the sender can choose freely.
- There is no PUB socket, because it silently drops messages for a slow receiver.
- Only application messages show that a peer is alive, because ZeroMQ replies to its own heartbeats even while the
  process hangs.
- A node detects that a client has disconnected only when it sends to it, because pyzmq lacks `ROUTER_NOTIFY`. Without
  `ROUTER_MANDATORY`, that message would be dropped silently.
- The data directory is locked before any socket is bound, because binding an `ipc` address takes it from its owner.
"""
