"""Authentication tokens, which clients of the etcd port send after logging in with a password.

    token = ID "." signature

The ID identifies the user's login (`kv/users.py`), which changes with each password. The signature covers the account's
secret and the cluster ID, and is keyed with the cluster key if there is one. So:

- Every node verifies a token from its own state, and no node stores tokens.
- A token does not expire. It becomes invalid only when its user's password changes or the user is removed.
- A backup is not sufficient to forge a token for a cluster with a cluster key, and a recovered cluster accepts no old
  token.
"""

from __future__ import annotations

import hashlib
import hmac

from danube_raft.kv.accounts import Account
from danube_raft.kv.users import LOGIN_KEY_PREFIX, Users, login_key
from danube_raft.wire.credentials import NodeKeys, derive_secret

LABEL = "danube-raft tokens"
VERIFIED_MAX = 10_000
"""Size of the cache of verified tokens, which saves a hash on most requests."""


class Tokens:
    """Issues and verifies the tokens of one cluster."""

    def __init__(self, cluster_id: int, keys: NodeKeys | None) -> None:
        self._cluster_id = cluster_id
        self._signing = [b""] if keys is None else [derive_secret(key.secret, LABEL) for key in keys.cluster]
        """The first key signs. During a rotation of the cluster key, both keys are accepted."""
        self._verified: dict[bytes, str] = {}

    def issue(self, name: str, account: Account) -> bytes:
        """Return the token of a user who has a password."""
        return self._token(name, account, self._signing[0])

    def _token(self, name: str, account: Account, signing: bytes) -> bytes:
        login = login_key(name, account).removeprefix(LOGIN_KEY_PREFIX)
        signed = b"%d %b" % (self._cluster_id, account.secret)
        return f"{login}.{hashlib.blake2b(signed, key=signing, digest_size=16).hexdigest()}".encode()

    def login_of(self, token: bytes, users: Users) -> str:
        """Return the login key that a token authenticates. For an invalid token, the result belongs to no user."""
        login = self._verified.get(token)
        if login is not None:
            return login
        login = LOGIN_KEY_PREFIX + token.partition(b".")[0].decode(errors="replace")
        holder = users.by_key.get(login)
        if holder is None:
            return LOGIN_KEY_PREFIX
        account = users.accounts.by_name[holder.user]
        if not any(hmac.compare_digest(token, self._token(holder.user, account, key)) for key in self._signing):
            return LOGIN_KEY_PREFIX
        if len(self._verified) >= VERIFIED_MAX:
            self._verified.clear()
        self._verified[token] = login
        return login
