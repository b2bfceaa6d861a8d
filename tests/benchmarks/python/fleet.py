"""One shard of `scripts/bench fleet`: the brokers of docs/build/req.md, on the unmodified REQ example.

../fleet/clients.py describes the input and the output. PYTHONPATH names the `examples` directory of this checkout or of
a release, and LD_PRELOAD names the library of `connect_shim.c`.

A broker has a thread and a `Client` for its lease and for each watch. It also has its own ZeroMQ context and therefore
its own I/O thread, as in a process of its own. The example retries a call for 30 s, so only a longer failure counts as
an error. A broker considers its lease lost only when a renewal returns a TTL of 0.
"""

import ctypes
import json
import os
import random
import subprocess
import sys
import threading
import time
import traceback
from contextlib import closing
from functools import partial
from ipaddress import IPv4Address

import zmq
from req_client import Client, Rejected, Uncertain

MEMBERS_PREFIX = "/fleet/members/"
FIRST_SOURCE = IPv4Address("127.1.0.0")
RENEWALS_PER_TTL = 3
REPORT_INTERVAL_S = 0.05

counts = dict.fromkeys(("registered", "watches", "generations", "completed", "abandoned", "errors"), 0)
counts_lock = threading.Lock()
thread_state = threading.local()
shim = ctypes.CDLL(None)


def count(name, amount=1):
    with counts_lock:
        counts[name] += amount
        return counts[name]


def back_off(error):
    if (error_count := count("errors")).bit_count() == 1:
        print(f"error {error_count}: {error!r}", file=sys.stderr)
    time.sleep(random.uniform(0.5, 1.5))


def retry(attempt, *arguments):
    while True:
        try:
            return attempt(*arguments)
        except (Rejected, Uncertain) as error:
            back_off(error)


class Broker:
    """One client of the fleet."""

    def __init__(self, number, endpoints, curve, ttl_s):
        self.is_confirming = False
        self._key, self._ttl_s = f"{MEMBERS_PREFIX}{number}", ttl_s
        self._context = zmq.Context()
        self._connect = partial(Client, random.sample(endpoints, len(endpoints)), curve)
        self.start_thread(self._stay_registered)
        self.start_thread(self._watch, "/fleet/shared/")
        self.start_thread(self._watch, f"/fleet/private/{number}/")

    def start_thread(self, target, *arguments):
        def run():
            thread_state.context = self._context
            target(*arguments)

        threading.Thread(target=run, daemon=True).start()

    def list_members(self):
        with closing(self._connect()) as client:
            retry(client.read, MEMBERS_PREFIX)
        count("completed")

    def _stay_registered(self):
        client = self._connect()
        while True:
            lease = retry(self._register, client)
            count("registered")
            self._renew_until_lost(client, lease)
            count("registered", -1)
            count("abandoned")

    def _register(self, client):
        lease, *_ = client.call("lease_grant", self._ttl_s * 1_000)
        client.call("put", self._key, b"1" * 100, False, lease)
        return lease

    def _renew_until_lost(self, client, lease):
        renew = partial(client.call, "lease_keep_alive", [lease], wait_ms=max(0, self._ttl_s - 10) * 400)
        sent_at = time.monotonic()
        while True:
            time.sleep(max(0, sent_at + self._ttl_s / RENEWALS_PER_TTL - time.monotonic()))
            sent_at, is_confirmation = time.monotonic(), self.is_confirming
            (ttl_ms,), *_ = retry(renew)
            if not ttl_ms:
                return
            if is_confirmation:
                self.is_confirming = False
                count("completed")

    def _watch(self, prefix):
        client, newest = self._connect(), 0

        def observe(value):
            nonlocal newest
            increase = max(0, int(value) - newest)
            newest += increase
            count("generations", increase)

        while True:
            values, revision = retry(client.read, prefix)
            for value in values.values():
                observe(value)
            count("watches")
            try:
                for _kind, _key, value in client.watch(prefix, revision):
                    observe(value)
            except (Rejected, Uncertain) as error:
                count("watches", -1)
                back_off(error)


def report():
    dial_count = ctypes.c_long.in_dll(shim, "dial_count")
    while True:
        with counts_lock:
            line = " ".join(map(str, (*counts.values(), dial_count.value)))
        print(line, flush=True)
        time.sleep(REPORT_INTERVAL_S)


def exit_on_thread_failure(failure):
    """Otherwise the shard would keep reporting a broker that has stopped."""
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def read_curve_keys(key_file):
    command = [sys.executable, "-m", "danube_raft_cli", "key", "show", key_file, "--zmq", "--output", "json"]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def main(endpoints, ttl_s, first, key_file):
    threading.excepthook = exit_on_thread_failure
    zmq.Context.instance = lambda: thread_state.context
    ctypes.c_uint32.in_dll(shim, "next_source").value = int(FIRST_SOURCE) + int(first)
    curve = read_curve_keys(key_file) if key_file else None
    threading.Thread(target=report, daemon=True).start()
    brokers = []
    for line in sys.stdin:
        match line.strip():
            case "add":
                brokers.append(Broker(int(first) + len(brokers), endpoints.split(","), curve, int(ttl_s)))
            case "list":
                for broker in brokers:
                    broker.start_thread(broker.list_members)
            case "confirm":
                for broker in brokers:
                    broker.is_confirming = True
            case command:
                sys.exit(f"unknown command {command!r}")


if __name__ == "__main__":
    main(*sys.argv[1:])
