"""`danube-raft lease`: manage leases. The keys of a lease are deleted when it expires or is revoked."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import typer

from ..lease_id import parse_lease_id, resolve_lease_id
from ..options import Settings, command_group, option_without_env, parse_duration_ms, with_settings
from ..output import format_key, key_to_json, show, show_result

if TYPE_CHECKING:
    from danube_raft.client.record import LeaseInfo

app = command_group(
    "lease",
    """Grant, renew, inspect and revoke leases.

    Keys that are attached to a lease are deleted when the lease expires or is revoked.

    \b
      lease=$(danube-raft lease grant 30s)
      danube-raft put /brokers/b1 ready --lease $lease
      danube-raft lease keep-alive $lease
    """,
)

RENEWALS_PER_TTL = 3
"""Number of renewals per TTL."""

LeaseArgument = Annotated[
    str, typer.Argument(metavar="LEASE", help="Lease ID, as printed by `lease grant` or by `etcdctl`.")
]


@app.command()
@with_settings()
def grant(
    settings: Settings,
    ttl: Annotated[
        str,
        typer.Argument(metavar="TTL", help="Time to live, such as 500ms, 32s or 5m. A bare number means seconds."),
    ],
    lease: Annotated[
        str | None,
        option_without_env("LEASE", "Use this lease ID. [default: the next unused ID]", "--id", show_default=False),
    ] = None,
) -> None:
    """Grant a lease and print its ID.

    The lease expires after the TTL unless it is renewed.
    """
    ttl_ms = parse_duration_ms("TTL", ttl)
    requested_id = 0 if lease is None else parse_lease_id(lease)
    with settings.store() as store:
        lease_id = store.lease_grant(ttl_ms, lease=requested_id)
    show_result(settings.format(), {"lease": lease_id, "ttl_ms": ttl_ms}, str(lease_id))


@app.command()
@with_settings(timeout="30s")  # long enough to survive a leader election
def keep_alive(
    settings: Settings,
    leases: Annotated[list[str], typer.Argument(metavar="LEASE", help="One or more lease IDs.")],
    once: Annotated[bool, typer.Option("--once", help="Renew once and exit.")] = False,
) -> None:
    """Renew leases until Ctrl-C.

    Fails as soon as any of the leases has expired or been revoked.
    """
    with settings.store() as store:
        lease_ids = [resolve_lease_id(store, lease) for lease in leases]
        while True:
            ttls_ms = store.lease_keep_alive(*lease_ids)
            if once:
                rows = list(zip(lease_ids, ttls_ms, strict=True))
                json_output = [{"lease": lease, "ttl_ms": ttl_ms} for lease, ttl_ms in rows]
                show(settings.format(), json_output, ("LEASE", "TTL MS"), rows, ["OK"])
                return
            time.sleep(min(ttls_ms) / 1_000 / RENEWALS_PER_TTL)


@app.command()
@with_settings()
def revoke(settings: Settings, lease: LeaseArgument) -> None:
    """Revoke a lease and delete its keys.

    Prints the number of deleted keys.
    """
    with settings.store() as store:
        removed_count = store.lease_revoke(resolve_lease_id(store, lease))
    show_result(settings.format(), {"removed": removed_count}, str(removed_count))


@app.command("show")
@with_settings()
def show_lease(
    settings: Settings,
    lease: LeaseArgument,
    keys: Annotated[bool, typer.Option("--keys", help="List the attached keys instead.")] = False,
) -> None:
    """Show the remaining TTL and key count of a lease."""
    with settings.store() as store:
        lease_id = resolve_lease_id(store, lease)
        if keys:
            attached_keys = store.lease_keys(lease_id)
            lines = [format_key(key) for key in attached_keys]
            show(settings.format(), list(map(key_to_json, attached_keys)), ("KEY",), [(key,) for key in lines], lines)
            return
        info = store.lease_time_to_live(lease_id)
    _show_leases([info], settings, info._asdict())


@app.command("list")
@with_settings()
def list_leases(settings: Settings) -> None:
    """List your leases.

    An admin sees the leases of all users, including the leases behind keys with a TTL.
    """
    with settings.store() as store:
        leases = store.lease_list()
    _show_leases(leases, settings, [info._asdict() for info in leases])


def _show_leases(leases: list[LeaseInfo], settings: Settings, json_output: object) -> None:
    rows = [(info.lease, _format_seconds(info.ttl_ms), _format_seconds(info.left_ms), info.keys) for info in leases]
    lines = [
        f"{lease}\tleft: {remaining_ttl} of {ttl}\tkeys: {key_count}" for lease, ttl, remaining_ttl, key_count in rows
    ]
    show(settings.format(), json_output, ("LEASE", "TTL", "LEFT", "KEYS"), rows, lines)


def _format_seconds(duration_ms: int) -> str:
    """Format a duration exactly. The unit is always seconds, because scripts parse it."""
    return f"{duration_ms / 1_000:.3f}".rstrip("0").removesuffix(".") + " s"
