"""Authentication tokens, which clients of the etcd port send after logging in with a password.

    token = ID "." signature [ "." expiry ]

The ID identifies the user's login (`kv/users.py`), which changes with each password. The signature covers the account's
secret and the cluster ID, and is keyed with the cluster key if there is one. So:

- Every node verifies a token from its own state, and tokens are not replicated.
- A token becomes invalid when its user's password changes or the user is removed.
- With `etcd_token_ttl_ms`, a token also carries its signed expiry, and a token without one is invalid. The expiry is a
  wall-clock time, because the cluster time does not advance while the store is idle.
- With `etcd_token_renewal`, each use postpones the expiry, only in the memory of the node that sees it, as in etcd.
- A backup is not sufficient to forge a token for a cluster with a cluster key, and a recovered cluster accepts no old
  token.
"""

from __future__ import annotations

import hashlib
import hmac
import time
from collections import OrderedDict
from collections.abc import Callable

from danube_raft.kv.accounts import Account
from danube_raft.kv.users import LOGIN_CREDENTIAL_PREFIX, Users, password_credential_id
from danube_raft.wire.credentials import NodeKeys, derive_secret

SIGNING_KEY_LABEL = "danube-raft tokens"
MAX_CACHED_TOKENS = 10_000
"""Size of the cache of verified tokens, which saves a hash on most requests."""
MAX_RENEWED_TOKENS = 100_000
"""Beyond it, the least recently used token returns to its signed expiry."""


def parse_login_key(token: bytes) -> str:
    """Return the login key that a token claims, without verifying the token."""
    return LOGIN_CREDENTIAL_PREFIX + token.partition(b".")[0].decode(errors="replace")


class Tokens:
    """Issues and verifies the tokens of one cluster."""

    def __init__(
        self,
        cluster_id: int,
        keys: NodeKeys | None,
        ttl_ms: int = 0,
        wall_clock_ns: Callable[[], int] = time.time_ns,
        renews_on_use: bool = False,
    ) -> None:
        self._cluster_id = cluster_id
        self._ttl_ms = ttl_ms
        self._wall_clock_ns = wall_clock_ns
        self._renews_on_use = renews_on_use and ttl_ms > 0
        self._signing_keys = (
            [b""] if keys is None else [derive_secret(key.secret, SIGNING_KEY_LABEL) for key in keys.cluster]
        )
        """The first key signs. During a rotation of the cluster key, both keys are accepted."""
        self._verified_tokens: dict[bytes, tuple[str, int]] = {}
        """By token: its login key, and its expiry in ns or 0."""
        self._renewed_expiries_ns: OrderedDict[bytes, int] = OrderedDict()
        """By token, the least recently used first."""

    def issue(self, name: str, account: Account) -> bytes:
        """Return a token for a user who has a password."""
        expiry_suffix = b".%d" % (self._wall_clock_ns() + self._ttl_ms * 1_000_000) if self._ttl_ms else b""
        return self._sign_token(name, account, self._signing_keys[0], expiry_suffix)

    def _sign_token(self, name: str, account: Account, signing_key: bytes, expiry_suffix: bytes) -> bytes:
        login_id = password_credential_id(name, account).removeprefix(LOGIN_CREDENTIAL_PREFIX)
        payload = b"%d%b %b" % (self._cluster_id, expiry_suffix, account.secret)
        signature = hashlib.blake2b(payload, key=signing_key, digest_size=16).hexdigest()
        return f"{login_id}.{signature}".encode() + expiry_suffix

    def verify(self, token: bytes, users: Users) -> str:
        """Return the login key that a token authenticates. For an invalid token, the result belongs to no user."""
        login_key, expiry_ns = self._verified_tokens.get(token) or self._verify_signature(token, users)
        if expiry_ns or self._ttl_ms:
            now_ns = self._wall_clock_ns()
            if expiry_ns <= now_ns and self._renewed_expiries_ns.get(token, 0) <= now_ns:
                return LOGIN_CREDENTIAL_PREFIX
            if self._renews_on_use:
                self._renew(token, now_ns)
        return login_key

    def verify_ignoring_expiry(self, token: bytes, users: Users) -> str:
        """Like `verify`, but accepts an expired token, and does not count as a use."""
        login_key, _ = self._verified_tokens.get(token) or self._verify_signature(token, users)
        return login_key

    def _renew(self, token: bytes, now_ns: int) -> None:
        expiries_ns = self._renewed_expiries_ns
        expiries_ns[token] = now_ns + self._ttl_ms * 1_000_000
        expiries_ns.move_to_end(token)
        if len(expiries_ns) > MAX_RENEWED_TOKENS or next(iter(expiries_ns.values())) <= now_ns:
            expiries_ns.popitem(last=False)

    def _verify_signature(self, token: bytes, users: Users) -> tuple[str, int]:
        _, _, remainder = token.partition(b".")
        _, separator, expiry = remainder.partition(b".")
        login_key = parse_login_key(token)
        key_owner = users.by_key.get(login_key)
        if key_owner is None:
            return LOGIN_CREDENTIAL_PREFIX, 0

        account = users.accounts.by_name[key_owner.user]
        if separator and not expiry.isdigit():
            return LOGIN_CREDENTIAL_PREFIX, 0
        is_signed = any(
            hmac.compare_digest(token, self._sign_token(key_owner.user, account, signing_key, separator + expiry))
            for signing_key in self._signing_keys
        )
        if not is_signed:
            return LOGIN_CREDENTIAL_PREFIX, 0

        if len(self._verified_tokens) >= MAX_CACHED_TOKENS:
            self._verified_tokens.clear()
        self._verified_tokens[token] = login_key, int(expiry or 0)
        return self._verified_tokens[token]
