"""`danube-raft top`: the cluster's load by client and by prefix, and the slowest requests.

Each node counts the requests of its own clients (`danube_raft/node/kv_server/clients/usage.py`). This module sums the
counts and converts them to rates. The web UI shows the same data.
"""

from __future__ import annotations

import shutil
import sys
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, Final, TypedDict, cast

import typer

from danube_raft.node.system.terminal import redraw

from ..options import Settings, count_option, with_settings
from ..output import (
    Format,
    escape_controls,
    format_bytes,
    format_duration,
    format_table,
    print_line,
    show_json,
    truncate,
)
from .doctor import DIAGNOSTICS_TIMEOUT

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore
    from danube_raft.wire.status import NodeUsage, QuotaStatus, SlowRequest, UsageCounts

    from .survey import Survey

    class NodeSlowRequest(SlowRequest):
        """A slow request, with the node that served it."""

        node: str

    class ClusterLoad(TypedDict):
        """The load on all nodes. A row of `clients` or `prefixes` has a `<name>_per_s` key for each rate."""

        window_ms: int
        quota: QuotaStatus | None
        missing: list[str]
        clients: list[dict[str, Any]]
        prefixes: list[dict[str, Any]]
        slowest: list[NodeSlowRequest]


REFRESH_INTERVAL_S = 2.0
RATE_FIELDS: Final = ("requests", "writes", "errors", "received_bytes", "sent_bytes")
CLEAR_SCREEN = "\x1b[H\x1b[J"
"""The escape sequence that clears the screen."""


class SortColumn(StrEnum):
    """Values of --sort."""

    REQUESTS = "requests"
    WRITES = "writes"
    BYTES = "bytes"
    WATCHES = "watches"


def _sort_key(row: dict[str, Any], sort_column: SortColumn) -> tuple[float, float, int]:
    bytes_per_s = row["received_bytes_per_s"] + row["sent_bytes_per_s"]
    values = {SortColumn.BYTES: bytes_per_s, SortColumn.WATCHES: row["watches"]}
    value = values[sort_column] if sort_column in values else row[f"{sort_column}_per_s"]
    return value, bytes_per_s, row["watches"]


def collect_load(store: MetadataStore, survey: Survey, sort_column: SortColumn = SortColumn.REQUESTS) -> ClusterLoad:
    """Return the combined load of all responding nodes. If no node reports its load, raise one node's error."""
    from danube_raft.errors import DanubeRaftError, NoConnection, PermissionDenied, Unauthenticated

    from .space import find_usage
    from .survey import SurveyedNode, map_concurrently

    def query_usage(node: SurveyedNode) -> NodeUsage | DanubeRaftError:
        try:
            if node.status and not node.has_admin_status:
                # The web UI polls, and each rejected request would count as an error on the node.
                return PermissionDenied("cannot read the load: this requires the access key of an admin")
            if not node.status:
                return Unauthenticated(node.error) if node.has_rejected_key else NoConnection(node.error)
            return cast("NodeUsage", node.fetch_report(store, "usage"))
        except DanubeRaftError as error:
            return error

    responses = dict(
        zip([node.name for node in survey.nodes], map_concurrently(query_usage, survey.nodes), strict=True)
    )
    usages = {name: usage for name, usage in responses.items() if not isinstance(usage, DanubeRaftError)}
    if not usages:
        errors = (response for response in responses.values() if isinstance(response, DanubeRaftError))
        raise min(errors, key=lambda error: isinstance(error, NoConnection))

    slowest_requests: list[NodeSlowRequest] = [
        {**request, "node": name} for name, usage in usages.items() for request in usage["slowest"]
    ]
    clients = [
        ({name: row[name] for name in ("host", "user", "is_etcd")}, _to_rates(row, usage), row["port"])
        for usage in usages.values()
        for row in usage["clients"]
    ]
    prefixes = [
        ({"prefix": row["prefix"]}, _to_rates(row, usage), None)
        for usage in usages.values()
        for row in usage["prefixes"]
    ]
    return {
        "window_ms": max(usage["window_ms"] for usage in usages.values()),
        "quota": find_usage(survey),
        "missing": [name for name in responses if name not in usages],
        "clients": _sum_rates_by_group(clients, sort_column),
        "prefixes": _sum_rates_by_group(prefixes, sort_column),
        "slowest": sorted(slowest_requests, key=lambda request: -request["took_ms"]),
    }


def _to_rates(counts: UsageCounts, usage: NodeUsage) -> dict[str, float]:
    window_s = max(usage["window_ms"], 1_000) / 1_000
    return {f"{name}_per_s": counts[name] / window_s for name in RATE_FIELDS} | {"watches": counts["watches"]}


def _sum_rates_by_group(
    samples: Iterable[tuple[Mapping[str, object], dict[str, float], int | None]], sort_column: SortColumn
) -> list[dict[str, Any]]:
    """Sum (group, rates, port) rows by group. A prefix has no port; a client gets its busiest connection's port."""
    rows: dict[tuple[object, ...], dict[str, Any]] = {}
    port_loads_by_group: dict[tuple[object, ...], Counter[int]] = {}
    for group, rates, port in samples:
        group_key = tuple(group.values())
        row = rows.setdefault(group_key, {**group, **dict.fromkeys(rates, 0)})
        row.update({name: row[name] + rate for name, rate in rates.items()})
        if port is not None:
            load_by_client_port = port_loads_by_group.setdefault(group_key, Counter())
            if port:
                load_by_client_port[port] += round(1_000 * _sort_key(rates, sort_column)[0])

    for group_key, load_by_client_port in port_loads_by_group.items():
        rows[group_key] |= {
            "connections": len(load_by_client_port),
            "port": load_by_client_port.most_common(1)[0][0] if load_by_client_port else 0,
        }
    return sorted(rows.values(), key=lambda row: _sort_key(row, sort_column), reverse=True)


def _format_client(row: Mapping[str, Any]) -> str:
    host = row["host"] or "(closed)"
    if ":" in host:
        host = f"[{host}]"
    address = f"{host}:{row['port']}" if row["port"] else host
    connections_text = f" +{row['connections'] - 1}" if row.get("connections", 0) > 1 else ""
    return f"{address}{connections_text}{' (etcd)' if row['is_etcd'] else ''}"


def _format_rate(rate: float) -> str:
    decimals = 0 if rate >= 10 or not rate else 1
    return f"{rate:,.{decimals}f}"


def _format_rates(row: dict[str, Any]) -> list[str]:
    rate_cells = [_format_rate(row[f"{name}_per_s"]) for name in RATE_FIELDS[:3]]
    return [*rate_cells, *(format_bytes(row[f"{name}_per_s"]) for name in RATE_FIELDS[3:]), f"{row['watches']:,}"]


def format_load(load: ClusterLoad, limit: int) -> list[str]:
    """Format the client, prefix and slowest-request tables."""
    from .space import describe_usage

    rate_headers = ("REQ/S", "WRITES/S", "ERR/S", "IN/S", "OUT/S", "WATCHES")
    missing_nodes_text = f"; no data from {', '.join(load['missing'])}" if load["missing"] else ""
    client_rows = [[_format_client(row), row["user"] or "-", *_format_rates(row)] for row in load["clients"][:limit]]
    prefix_rows = [[truncate(40, row["prefix"]), *_format_rates(row)] for row in load["prefixes"][:limit]]
    slow_request_rows = [
        [
            format_duration(row["took_ms"]),
            row["op"],
            truncate(40, row["key"]),
            _format_client(row),
            row["user"] or "-",
            row["node"],
        ]
        for row in load["slowest"][:limit]
    ]

    quota = load.get("quota")
    return [
        escape_controls(f"load over the last {format_duration(load['window_ms'])}{missing_nodes_text}"),
        *([describe_usage(quota)] if quota else []),
        "",
        *format_table(("CLIENT", "USER", *rate_headers), client_rows),
        "",
        *format_table(("PREFIX", *rate_headers), prefix_rows),
        "",
        *format_table(("SLOWEST", "OP", "KEY", "CLIENT", "USER", "NODE"), slow_request_rows),
    ]


@with_settings(timeout=DIAGNOSTICS_TIMEOUT)
def top(
    settings: Settings,
    sort: Annotated[SortColumn, typer.Option(help="Column to sort the tables by.")] = SortColumn.REQUESTS,
    limit: Annotated[
        int | None, count_option("Maximum rows per table. [default: 10, or as many as fit on the screen]")
    ] = None,
    once: Annotated[bool, typer.Option("--once", help="Print once and exit, even on a terminal.")] = False,
) -> None:
    """Show the cluster's load by client and by prefix.

    Also lists the slowest requests. Requires an admin's access key.

    Above 20 requests per second on a node, the figures are estimated from a random sample.

    On a terminal, the display refreshes until you press Ctrl-C. Otherwise the command measures for two seconds and
    prints the result once.

    Clients are grouped by host and user. Each row shows the port of the busiest connection and the number of other
    connections. To identify the process, run `ss -tnp` on that host.
    """
    from .survey import Surveyor

    output_format = settings.format()
    is_interactive = sys.stdout.isatty() and not once and output_format is not Format.JSON
    quit_errors = (KeyboardInterrupt,) if is_interactive else ()
    with settings.store() as store, suppress(*quit_errors):
        surveyor = Surveyor(store, settings.endpoints, diagnostics=False)
        survey = surveyor.collect()
        # The first usage request makes the nodes start counting.
        collect_load(store, survey)
        while True:
            time.sleep(REFRESH_INTERVAL_S)
            load = collect_load(store, survey, sort)
            if not is_interactive:
                break
            width, height = shutil.get_terminal_size()
            lines = format_load(load, limit or max(1, (height - 9) // 3))
            redraw(sys.stdout, CLEAR_SCREEN, "".join(f"{truncate(width, text)}\n" for text in lines))
            survey = surveyor.collect()

        if output_format is Format.JSON:
            show_json(load | {table: load[table][:limit] for table in ("clients", "prefixes", "slowest")})
        else:
            print_line("\n".join(format_load(load, limit or 10)))
