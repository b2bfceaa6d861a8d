"""Host names for a test. `socket.getaddrinfo` resolves them from a table, without querying a name server."""

import socket

from danube_raft import net


class FakeResolver:
    """The addresses of each name. Other names do not resolve, and literal addresses work as usual."""

    def __init__(self, monkeypatch):
        self.addresses = {}
        self.blocked = {}
        """Names whose lookup blocks until this `threading.Event` is set, or for `block_s`."""
        self.block_s = 30.0
        self.lookups = []
        self._real_getaddrinfo = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._lookup)
        for table in ("_dns_failures", "_running_lookups", "_slow_results"):
            monkeypatch.setattr(net, table, {})

    def _lookup(self, host, port, family=0, type=0, **_):  # noqa: A002
        self.lookups.append(host)
        if host in self.blocked:
            self.blocked[host].wait(self.block_s)
        addresses = self.addresses.get(host, [host])
        flags = socket.AI_NUMERICHOST
        return [info for address in addresses for info in self._real_getaddrinfo(address, port, family, type, 0, flags)]


def has_ipv6():
    """Whether this machine has an IPv6 loopback."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True
