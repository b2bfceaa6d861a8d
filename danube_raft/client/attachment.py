"""The module path that pickles of `Leadership` from releases 0.1.0 and 0.2.0 refer to."""

from danube_raft.client.core.leader_view import Leadership

__all__ = ["Leadership"]
