"""The load "range" on danube-raft's native port: each request reads all keys as one page.

`../clients.py` describes the argument and the output. The reads are session reads, the default of the native clients.
Pages are not decoded, because one process decodes them more slowly than a node serves them, so no queue would form.
"""

import json
import sys
import time

import zmq

from danube_raft.client.core.link import open_context, open_dealer
from danube_raft.wire import client as wire


def main(load):
    context, poller = open_context(), zmq.Poller()
    request = wire.pack_request("range", 1, "/bench/", consistency=wire.SESSION)
    sockets = [open_dealer(context, None) for _ in range(load["instances"])]
    for socket in sockets:
        socket.connect(f"tcp://{load['endpoints']}")
        poller.register(socket, zmq.POLLIN)
    in_flight = load["clients"]
    for client in range(in_flight):
        sockets[client % len(sockets)].send_multipart([b"", request])
    print("begin", flush=True)
    started_at, page_count = time.monotonic(), 0
    while in_flight:
        for socket, _ in poller.poll():
            body = socket.recv_multipart(copy=False)[-1]
            # A body holds a few responses at most, and each is little larger than its values.
            count = len(body) // (load["keys"] * load["value_bytes"])
            if not count:
                sys.exit(f"a response is not a full page: {body.bytes[:200]!r}")
            page_count += count
            if time.monotonic() < started_at + load["seconds"]:
                socket.send_multipart([b"", request * count])
            else:
                in_flight -= count
    print("end")
    print(json.dumps({"ops_per_s": page_count / (time.monotonic() - started_at)}), flush=True)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
