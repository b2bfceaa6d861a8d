"""`danube-raft key refresh`: chooses the cluster keys that an access key file must be valid for.

A cluster key appears here only as the public key that the client ports derive from it. No single node is trusted to
have the right keys, because its host may have missed a step of the rotation:

- If two members accept different keys, the refresh fails. The order may differ, as it does during the switch.
- While a member cannot be queried, the refresh also fails if it would drop a key that may not be retired. The
  operator's cluster key file proves a retirement, as does a node that reaches the leader and has only the second key.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import zmq
from zmq.utils import z85

from danube_raft.client.core.port_diagnosis import CurveKey, PortState, diagnose_client_port
from danube_raft.client.sync.store import MetadataStore
from danube_raft.errors import ConfigInvalid, DanubeRaftError, Unauthenticated
from danube_raft.net import is_unix_endpoint
from danube_raft.wire.credentials import MAX_KEYS_PER_FILE, UserKey, encode_key_file
from danube_raft.wire.status import MemberStatus

from ..client_addresses import clear_shared_addresses
from ..diagnostics.cluster_keys import ROLL_OUT_ADVICE, describe_keys
from ..diagnostics.survey import map_concurrently
from ..options import Settings
from ..output import escape_controls, warn


def fetch_current_keys(
    settings: Settings, file: Path, file_keys: Sequence[UserKey], expected_keys: Sequence[UserKey]
) -> tuple[UserKey, ...]:
    """Return the new content of `file`. `expected_keys` are derived from a cluster key file, or empty.

    Raises ConfigInvalid if the members may disagree, and the client's errors if no endpoint accepts the access key.
    """
    if expected_keys:
        store = _connect(settings, settings.endpoints, _merge_keys(expected_keys, file_keys))
    else:
        store = MetadataStore(settings.endpoints, timeout_ms=settings.timeout_ms, key_file=file)
    with store:
        port_keys = store.whoami()["client_port"]
        if not port_keys:
            raise ConfigInvalid(f"cannot refresh {file}: the node at {settings.endpoints} has no cluster key")
        node_keys = tuple(UserKey(z85.decode(port_key), file_keys[0].secret) for port_key in port_keys)
        merged_keys = _merge_keys(node_keys, file_keys)

        members: list[MemberStatus] = []
        # The refresh needs no leader.
        with suppress(DanubeRaftError):
            members = clear_shared_addresses(store.members())
        if len(members) == 1:
            return node_keys
        results = map_concurrently(lambda member: _fetch_port_keys(settings, store, member, merged_keys), members)

    names = [escape_controls(member["client_addr"] or member["raft_addr"]) for member in members]
    keys_by_name = {name: keys for name, keys in zip(names, results, strict=True) if keys is not None}
    if any(set(keys) != set(port_keys) for keys in keys_by_name.values()):
        raise ConfigInvalid(
            f"cannot refresh {file}: the members have different cluster keys ({describe_keys(keys_by_name)}); "
            f"{ROLL_OUT_ADVICE}, then repeat this command"
        )

    unchecked_names = [name for name in names or ["the other members"] if name not in keys_by_name]
    if unchecked_names:
        unchecked_text = f"cannot check the cluster keys of {', '.join(unchecked_names)}: no response"
        is_leader_view = sum(member["match_index"] is not None for member in members) > 1
        is_retired = set(expected_keys) == set(node_keys) or (is_leader_view and node_keys == tuple(file_keys[1:]))
        if merged_keys != node_keys and not is_retired:
            raise ConfigInvalid(
                f"{unchecked_text}. {file} is unchanged, and still trusts a cluster key that the responding members "
                "do not have. Repeat this command when all members respond, or with --cluster-key-file"
            )
        warn(unchecked_text)
    return node_keys


def find_port_key(settings: Settings, address: str, candidates: Sequence[str]) -> str | None:
    """Return the key that a client port uses, or None if that is unknown.

    A port rejects an unknown client only after it has proved its own key, so a handshake needs no access key. A Unix
    socket or a slow port needs a request.
    """
    if not is_unix_endpoint(address):
        for key in candidates:
            if diagnose_client_port(address, CurveKey(key.encode(), *zmq.curve_keypair())) is PortState.RESPONSIVE:
                return key
    with suppress(DanubeRaftError), MetadataStore(address, timeout_ms=settings.timeout_ms) as store:
        return next(iter(store.whoami()["client_port"]), None)
    return None


def _merge_keys(preferred_keys: Sequence[UserKey], other_keys: Sequence[UserKey]) -> tuple[UserKey, ...]:
    return tuple(dict.fromkeys((*preferred_keys, *other_keys)))[:MAX_KEYS_PER_FILE]


def _connect(settings: Settings, endpoints: str, keys: Sequence[UserKey]) -> MetadataStore:
    return MetadataStore(endpoints, timeout_ms=settings.timeout_ms, key=encode_key_file(keys))


def _fetch_port_keys(
    settings: Settings, relay: MetadataStore, member: MemberStatus, keys: Sequence[UserKey]
) -> Sequence[str] | None:
    """Return the keys of a member's client port: none if it rejects `keys`, and None if it does not respond."""
    if member["client_addr"]:
        with suppress(DanubeRaftError), _connect(settings, member["client_addr"], keys) as store:
            try:
                return tuple(store.whoami()["client_port"])
            except Unauthenticated:
                return ()
    if member["reachable"] is not False:
        # Only an admin may use the peer links.
        with suppress(DanubeRaftError, KeyError):
            return tuple(relay.member_report(member["node_id"], "diagnostics")["client_port_keys"])
    return None
