"""Puts through the REQ example, whose file is the first argument. Each client has its own thread and socket.

`../clients.py` describes the second argument and the output.
"""

import itertools
import json
import runpy
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

Client = runpy.run_path(sys.argv[1])["Client"]


def run_client(load, first_key, end):
    """Put until `end`, and return the start and end time of each put."""
    value, numbers = b"v" * load["value_bytes"], itertools.count(first_key, load["clients"])
    with closing(Client(load["endpoints"].split(","))) as client:
        times = [time.monotonic()]
        while times[-1] < end:
            client.call("put", f"/bench/{next(numbers) % load['keys']}", value)
            times.append(time.monotonic())
    return itertools.pairwise(times)


def main(load):
    assert load["mode"] == "put", f"unsupported mode {load['mode']}"
    start = time.monotonic() + load["warm_up_s"]
    end = start + load["seconds"]
    with ThreadPoolExecutor(load["clients"]) as threads:
        clients = [threads.submit(run_client, load, number, end) for number in range(load["clients"])]
        for line, due_at in (("begin", start), ("end", end)):
            threading.Event().wait(due_at - time.monotonic())
            print(line, flush=True)
    puts = [put for client in clients for put in client.result()]
    requests = sum(max(0, min(done_at, end) - max(sent_at, start)) / (done_at - sent_at) for sent_at, done_at in puts)
    latencies = sorted(done_at - sent_at for sent_at, done_at in puts if start <= done_at < end)
    if not latencies:
        sys.exit("no response arrived during the measurement")
    figures = {f"p{percent}_ms": latencies[len(latencies) * percent // 100] * 1e3 for percent in (50, 99)}
    print(json.dumps({"ops_per_s": requests / load["seconds"], **figures}), flush=True)


if __name__ == "__main__":
    main(json.loads(sys.argv[2]))
