"""Load through the REQ example, whose file is the first argument. Each client has its own thread and socket.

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
KEYS_PER_FILL = 100


def format_key(load, number):
    prefix = "/bench/prefix/" if load["mode"] == "get-prefix" else "/bench/"
    return f"{prefix}{number % load['keys']}"


def send_request(client, load, key, value):
    if load["mode"] == "put":
        client.call("put", key, value)
    elif load["mode"] == "get-prefix":
        assert len(client.read("/bench/prefix/")[0]) == load["keys"]
    else:
        _, _, _, mod_revision, *_ = client.call("get", key, consistency="linearizable")[0]
        if load["mode"] == "swap":
            assert client.call("compare_and_swap", key, mod_revision, value)[0]


def run_client(load, first_key, end):
    """Send requests until `end`, and return the start and end time of each."""
    value, numbers = b"v" * load["value_bytes"], itertools.count(first_key, load["clients"])
    with closing(Client(load["endpoints"].split(","))) as client:
        times = [time.monotonic()]
        while times[-1] < end:
            send_request(client, load, format_key(load, next(numbers)), value)
            times.append(time.monotonic())
    return itertools.pairwise(times)


def main(load):
    if load["mode"] != "put":
        with closing(Client(load["endpoints"].split(","))) as client:
            for first in range(0, load["keys"], KEYS_PER_FILL):
                keys = [format_key(load, number) for number in range(first, min(first + KEYS_PER_FILL, load["keys"]))]
                client.call("txn", [], [["put", key, b"v" * load["value_bytes"]] for key in keys], [])
    start = time.monotonic() + load["warm_up_s"]
    end = start + load["seconds"]
    with ThreadPoolExecutor(load["clients"]) as threads:
        clients = [threads.submit(run_client, load, number, end) for number in range(load["clients"])]
        for line, due_at in (("begin", start), ("end", end)):
            threading.Event().wait(due_at - time.monotonic())
            print(line, flush=True)
    spans = [span for client in clients for span in client.result()]
    requests = sum(max(0, min(done_at, end) - max(sent_at, start)) / (done_at - sent_at) for sent_at, done_at in spans)
    latencies = sorted(done_at - sent_at for sent_at, done_at in spans if start <= done_at < end)
    if not latencies:
        sys.exit("no response arrived during the measurement")
    figures = {f"p{percent}_ms": latencies[len(latencies) * percent // 100] * 1e3 for percent in (50, 99)}
    print(json.dumps({"ops_per_s": requests / load["seconds"], **figures}), flush=True)


if __name__ == "__main__":
    main(json.loads(sys.argv[2]))
