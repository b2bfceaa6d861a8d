"""A private network whose links can delay or drop packets, or limit their rate.

Every host is a network namespace with one link to a router, which is a namespace too. None has a name or a route to the
outside, so several networks can exist at once, and each disappears with its processes.

The kernel forwards the packets of a healthy link. Those of an impaired link take a detour through a TUN device and this
process, because many kernels lack netem. Unlike a TCP proxy, this leaves retransmissions and their backoff real. The
device has no segmentation offload, so the kernel hands it packets of at most 1,500 bytes, as they would be on a wire.
"""

from __future__ import annotations

import asyncio
import ctypes
import fcntl
import json
import os
import random
import socket
import struct
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

CLONE_NEWNET = 0x4000_0000
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x4004_54CA, 0x0001, 0x1000
DETOUR_TABLE = 100
MAX_PACKET_BYTES = 1 << 17
MAX_QUEUE_BYTES = 1 << 26
"""More than TCP queues on its own host, so a narrow uplink loses no packet."""
IP_ADDRESSES = slice(12, 20)
"""The source and destination in an IPv4 header."""
CLIENT_HOST = 100
"""The host of the first client program. A node's host has the number of the node."""
FORGETTABLE_PORTS, LATER_PORTS = (20_000, 39_999), (40_000, 59_999)
"""The source ports of a client's connections, before and after `forget_connections`."""

_libc = ctypes.CDLL(None, use_errno=True)


def call_libc(function: str, *arguments: object) -> int:
    """Call a function that `os` lacks. Raises OSError."""
    result = getattr(_libc, function)(*arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), f"{function}: {os.strerror(ctypes.get_errno())}")
    return result


def host_address(host: int) -> str:
    return f"10.0.{host}.2"


def router_interface(host: int) -> str:
    return f"host{host}"


def _run_ip(*commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def _run_tc(*commands: str) -> str:
    return subprocess.check_output(["tc", "-json", "-statistics", "-batch", "-"], input="\n".join(commands), text=True)


def _set_source_ports(first: int, last: int) -> None:
    Path("/proc/sys/net/ipv4/ip_local_port_range").write_text(f"{first} {last}")


class Impairment(NamedTuple):
    """What one direction of a link does to packets."""

    delay_s: float = 0.0
    loss: float = 0.0
    """The probability that a packet is dropped."""
    max_packet_bytes: int = MAX_PACKET_BYTES
    """A larger packet is dropped without an ICMP message."""

    def combine(self, other: Impairment) -> Impairment:
        """The effect of passing through both impairments."""
        loss = 1 - (1 - self.loss) * (1 - other.loss)
        return Impairment(self.delay_s + other.delay_s, loss, min(self.max_packet_bytes, other.max_packet_bytes))


class Network:
    """Until `stack` closes, the creating thread is on the router, from where no fault affects its connections."""

    def __init__(
        self, node_count: int, loop: asyncio.AbstractEventLoop, stack: ExitStack, client_count: int = 1
    ) -> None:
        self.client_hosts = range(CLIENT_HOST, CLIENT_HOST + client_count)
        self.impaired_packet_count = 0
        self._loop = loop
        self._stack = stack
        self._limited_nodes: set[int] = set()
        self._impairments: dict[bytes, Impairment] = {}
        """By source and destination address."""
        stack.callback(call_libc, "setns", self._open_current_namespace(), CLONE_NEWNET)
        self._hosts = {host: self._enter_new_namespace() for host in (*range(node_count), *self.client_hosts)}
        self._router = self._enter_new_namespace()
        for setting, value in {"ip_forward": 1, "conf/all/rp_filter": 0, "conf/default/rp_filter": 0}.items():
            Path("/proc/sys/net/ipv4", setting).write_text(str(value))
        for host in self._hosts:
            self._connect(host)
        self._detour = self._open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(self._detour, TUNSETIFF, struct.pack("16sH22x", b"detour", IFF_TUN | IFF_NO_PI))
        _run_ip("link set detour txqueuelen 10000 up", f"route add default dev detour table {DETOUR_TABLE}")
        loop.call_soon_threadsafe(loop.add_reader, self._detour, self._forward_packets)

    @contextmanager
    def on_host(self, host: int) -> Iterator[None]:
        """Move this thread to a host. Processes that it starts there stay there."""
        call_libc("setns", self._hosts[host], CLONE_NEWNET)
        try:
            yield
        finally:
            call_libc("setns", self._router, CLONE_NEWNET)

    def impair(self, links: Iterable[tuple[int, int]], **effects: float) -> None:
        """Add an `Impairment` with these fields to the packets from the first host of each pair to the second."""
        rules = []
        for source, destination in links:
            addresses = socket.inet_aton(host_address(source)) + socket.inet_aton(host_address(destination))
            self._impairments[addresses] = self._impairments.get(addresses, Impairment()).combine(Impairment(**effects))
            rules.append(f"rule add iif {router_interface(source)} to {host_address(destination)} table {DETOUR_TABLE}")
        _run_ip(*rules)

    def forget_connections(self, client_host: int) -> None:
        """Silently drop all further packets of a client's current connections, as a NAT does. New connections work."""
        with self.on_host(client_host):
            _set_source_ports(*LATER_PORTS)
        address, ports = host_address(client_host), "-".join(map(str, FORGETTABLE_PORTS))
        _run_ip(
            f"rule add from {address} ipproto tcp sport {ports} blackhole",
            f"rule add to {address} ipproto tcp dport {ports} blackhole",
        )

    def count_connections(self, host: int) -> int:
        """How many TCP connections a host has tried to open."""
        return self._read_tcp_counter(host, "ActiveOpens")

    def count_retransmissions(self, host: int) -> int:
        """How many TCP segments a host has sent again."""
        return self._read_tcp_counter(host, "RetransSegs")

    def repair(self) -> None:
        """End all impairments. Forgotten connections stay forgotten."""
        _run_ip(f"rule flush table {DETOUR_TABLE}")
        self._impairments.clear()

    def limit_uplink(self, node: int, rate_mbit: int) -> None:
        """Pass all that a node sends to its peers through one token bucket. Its clients are not affected."""
        with self.on_host(node):
            if node not in self._limited_nodes:
                self._limited_nodes.add(node)
                classify = "filter add dev uplink parent 1: protocol ip u32 match ip dst {} flowid 1:1".format
                _run_tc(
                    "qdisc add dev uplink root handle 1: htb",
                    "class add dev uplink parent 1: classid 1:1 htb rate 20gbit burst 10m cburst 10m quantum 65536",
                    *(classify(host_address(peer)) for peer in self._hosts if peer < CLIENT_HOST),
                )
            burst_bytes = rate_mbit * 2_500  # 20 ms, so that a late timer costs no bandwidth.
            bucket = f"tbf rate {rate_mbit}mbit burst {burst_bytes} limit {MAX_QUEUE_BYTES}"
            _run_tc(f"qdisc replace dev uplink parent 1:1 handle 2: {bucket}")

    def count_sent_bytes(self, node: int) -> int:
        """The bytes that have passed the token bucket of `limit_uplink`, including all headers."""
        with self.on_host(node):
            queues = json.loads(_run_tc("qdisc show dev uplink"))
        return next(queue["bytes"] for queue in queues if queue["kind"] == "tbf")

    def _read_tcp_counter(self, host: int, name: str) -> int:
        with self.on_host(host):
            lines = Path("/proc/thread-self/net/snmp").read_text().splitlines()
        names, values = (line.split() for line in lines if line.startswith("Tcp:"))
        return int(values[names.index(name)])

    def _open(self, path: str, flags: int) -> int:
        descriptor = os.open(path, flags)
        self._stack.callback(os.close, descriptor)
        return descriptor

    def _open_current_namespace(self) -> int:
        return self._open("/proc/thread-self/ns/net", os.O_RDONLY)

    def _enter_new_namespace(self) -> int:
        call_libc("unshare", CLONE_NEWNET)
        return self._open_current_namespace()

    def _connect(self, host: int) -> None:
        interface, gateway = router_interface(host), f"10.0.{host}.1"
        _run_ip(
            f"link add name {interface} type veth peer name uplink netns /proc/{os.getpid()}/fd/{self._hosts[host]}",
            f"address add {gateway}/24 dev {interface}",
            f"link set {interface} up",
        )
        with self.on_host(host):
            _set_source_ports(*FORGETTABLE_PORTS)
            _run_ip(
                "link set lo up",
                f"address add {host_address(host)}/24 dev uplink",
                "link set dev uplink up",
                f"route add 10.0.0.0/16 via {gateway}",
            )

    def _forward_packets(self) -> None:
        with suppress(BlockingIOError):
            while packet := os.read(self._detour, MAX_PACKET_BYTES):
                # A packet without an impairment is the kernel's own, such as an IPv6 router solicitation.
                if impairment := self._impairments.get(packet[IP_ADDRESSES]):
                    self.impaired_packet_count += 1
                    if len(packet) <= impairment.max_packet_bytes and random.random() >= impairment.loss:
                        self._loop.call_later(impairment.delay_s, os.write, self._detour, packet)
