"""The user whose access key the web UI uses, and which keys that user may read."""

from __future__ import annotations

from typing import Any, NamedTuple

from danube_raft.client.sync.store import MetadataStore
from danube_raft.kv.permissions import EffectivePermissions
from danube_raft.wire.arguments import WRITE_ACCESS
from danube_raft.wire.byte_key import to_key
from danube_raft.wire.permissions import read_prefix

from ..copying.dump_import import parse_permissions


class Caller(NamedTuple):
    """A user and its permissions, at the time of one request."""

    identity: dict[str, Any]
    """The result of `whoami`."""
    permissions: EffectivePermissions

    def can_read_all(self, prefix: bytes) -> bool:
        return self.permissions.find_missing(read_prefix(to_key(prefix))) is None

    def granted_paths(self, prefix: bytes) -> list[bytes]:
        """The keys and prefixes below `prefix` at which a read permission starts."""
        granted_paths = (*self.identity["read"], *self.identity["write"])
        paths = {path.removesuffix("*").encode() for path in granted_paths}
        paths |= {path.encode() + b"/" for path in granted_paths if not path.endswith(("*", "/"))}
        grants = (grant for role in (self.permissions.roles or {}).values() for grant in role)
        paths |= {grant.key for grant in grants if grant.access != WRITE_ACCESS}
        return sorted(path for path in paths if path.startswith(prefix))

    def readable_prefixes(self, prefix: bytes) -> list[str | bytes]:
        """The shortest prefixes below `prefix` of which the user may read all keys."""
        if self.can_read_all(prefix):
            return [to_key(prefix)]
        paths = list(filter(self.can_read_all, self.granted_paths(prefix)))
        return [to_key(path) for path in paths if not any(path.startswith(other) for other in paths if other != path)]


def load_caller(store: MetadataStore) -> Caller:
    """Permissions can change at any time, so each request loads them."""
    identity = store.whoami()
    return Caller(identity, parse_permissions(identity))
