"""The proxy, for the tests that still import it from here."""

from danube_raft.testing.proxy import Proxy

__all__ = ["Proxy"]
