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
from danube_raft.kv.users import LOGIN_CREDENTIAL_PREFIX, Users, password_credential_id
from danube_raft.wire.credentials import NodeKeys, derive_secret

SIGNING_KEY_LABEL = "danube-raft tokens"
MAX_CACHED_TOKENS = 10_000
"""Size of the cache of verified tokens, which saves a hash on most requests."""


class Tokens:
    """Issues and verifies the tokens of one cluster."""

    def __init__(self, cluster_id: int, keys: NodeKeys | None) -> None:
        self._cluster_id = cluster_id
        self._signing_keys = (
            [b""] if keys is None else [derive_secret(key.secret, SIGNING_KEY_LABEL) for key in keys.cluster]
        )
        """The first key signs. During a rotation of the cluster key, both keys are accepted."""
        self._login_key_by_token: dict[bytes, str] = {}

    def issue(self, name: str, account: Account) -> bytes:
        """Return the token of a user who has a password."""
        return self._sign_token(name, account, self._signing_keys[0])

    def _sign_token(self, name: str, account: Account, signing_key: bytes) -> bytes:
        login_id = password_credential_id(name, account).removeprefix(LOGIN_CREDENTIAL_PREFIX)
        payload = b"%d %b" % (self._cluster_id, account.secret)
        return f"{login_id}.{hashlib.blake2b(payload, key=signing_key, digest_size=16).hexdigest()}".encode()

    def verify(self, token: bytes, users: Users) -> str:
        """Return the login key that a token authenticates. For an invalid token, the result belongs to no user."""
        token_login_key = self._login_key_by_token.get(token)
        if token_login_key is not None:
            return token_login_key
        token_login_key = LOGIN_CREDENTIAL_PREFIX + token.partition(b".")[0].decode(errors="replace")
        key_owner = users.by_key.get(token_login_key)
        if key_owner is None:
            return LOGIN_CREDENTIAL_PREFIX
        account = users.accounts.by_name[key_owner.user]
        if not any(
            hmac.compare_digest(token, self._sign_token(key_owner.user, account, signing_key))
            for signing_key in self._signing_keys
        ):
            return LOGIN_CREDENTIAL_PREFIX
        if len(self._login_key_by_token) >= MAX_CACHED_TOKENS:
            self._login_key_by_token.clear()
        self._login_key_by_token[token] = token_login_key
        return token_login_key
