"""`danube-raft top`: the cluster's load by client and by prefix, and the slowest requests.

Each node counts the requests of its own clients (`danube_raft/node/kv_server/usage.py`). This module sums the counts
and converts them to rates. The web UI shows the same data.
"""

from __future__ import annotations

import shutil
import sys
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, Final, TypedDict

import typer

from ..options import Settings, count_option, with_settings
from ..output import Format, cut_to, line, printable, show_json, shown_bytes, shown_time, table_lines
from .doctor import LOOK_TIMEOUT

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore
    from danube_raft.wire.status import NodeUsage, SlowRequest, UsageCounts

    from .survey import Survey

    class NodeSlowRequest(SlowRequest):
        """A slow request, with the node that served it."""

        node: str

    class ClusterLoad(TypedDict):
        """The load on all nodes. A row of `clients` or `prefixes` has a `<name>_per_s` key for each of RATES."""

        window_ms: int
        missing: list[str]
        clients: list[dict[str, Any]]
        prefixes: list[dict[str, Any]]
        slowest: list[NodeSlowRequest]


AGAIN_S = 2.0
RATES: Final = ("requests", "writes", "errors", "received_bytes", "sent_bytes")
HOME = "\x1b[H\x1b[J"
"""The escape sequence that clears the screen."""


class Order(StrEnum):
    """Values of --sort."""

    REQUESTS = "requests"
    WRITES = "writes"
    BYTES = "bytes"
    WATCHES = "watches"


def _weight(row: dict[str, Any], order: Order) -> tuple[float, float, int]:
    size = row["received_bytes_per_s"] + row["sent_bytes_per_s"]
    first = size if order is Order.BYTES else row["watches"] if order is Order.WATCHES else row[f"{order}_per_s"]
    return first, size, row["watches"]


def gather(store: MetadataStore, survey: Survey, order: Order = Order.REQUESTS) -> ClusterLoad:
    """Return the combined load of all responding nodes. If no node reports its load, raise one node's error."""
    from danube_raft.errors import DanubeRaftError, NoConnection, PermissionDenied

    from .survey import SeenNode, at_once

    def ask(node: SeenNode) -> NodeUsage | DanubeRaftError:
        try:
            if node.status and "version" not in node.status:
                return DanubeRaftError(f"{node.name} runs 0.1.0, which does not report its load: upgrade it")
            if node.status and "counters" not in node.status:
                # Only admins receive the counters. The web UI polls, and each rejected request would count as an error
                # on the node.
                return PermissionDenied("cannot read the load: this requires the access key of an admin")
            return store.usage(node.endpoint) if node.status else NoConnection(node.error)
        except DanubeRaftError as error:
            return error

    answers = dict(zip([node.name for node in survey.nodes], at_once(ask, survey.nodes), strict=True))
    told = {name: answer for name, answer in answers.items() if not isinstance(answer, DanubeRaftError)}
    if not told:
        raise min(
            (each for each in answers.values() if isinstance(each, DanubeRaftError)),
            key=lambda each: isinstance(each, NoConnection),
        )
    slowest: list[NodeSlowRequest] = [
        {**each, "node": name} for name, answer in told.items() for each in answer["slowest"]
    ]
    clients = [
        ({name: row[name] for name in ("host", "user", "is_etcd")}, _rates(row, answer), row["port"])
        for answer in told.values()
        for row in answer["clients"]
    ]
    prefixes = [
        ({"prefix": row["prefix"]}, _rates(row, answer), None) for answer in told.values() for row in answer["prefixes"]
    ]
    return {
        "window_ms": max(answer["window_ms"] for answer in told.values()),
        "missing": [name for name in answers if name not in told],
        "clients": _summed(clients, order),
        "prefixes": _summed(prefixes, order),
        "slowest": sorted(slowest, key=lambda each: -each["took_ms"]),
    }


def _rates(counts: UsageCounts, usage: NodeUsage) -> dict[str, float]:
    seconds = max(usage["window_ms"], 1_000) / 1_000
    return {f"{name}_per_s": counts[name] / seconds for name in RATES} | {"watches": counts["watches"]}


def _summed(
    given: Iterable[tuple[Mapping[str, object], dict[str, float], int | None]], order: Order
) -> list[dict[str, Any]]:
    """Sum (group, rates, port) rows by group. A prefix has no port; a client gets its busiest connection's port."""
    rows: dict[tuple[object, ...], dict[str, Any]] = {}
    ports: dict[tuple[object, ...], Counter[int]] = {}
    for group, rates, port in given:
        key = tuple(group.values())
        row = rows.setdefault(key, {**group, **dict.fromkeys(rates, 0)})
        row.update({name: row[name] + figure for name, figure in rates.items()})
        if port is not None:
            weights = ports.setdefault(key, Counter())
            if port:
                weights[port] += round(1_000 * _weight(rates, order)[0])
    for key, weights in ports.items():
        rows[key] |= {"connections": len(weights), "port": weights.most_common(1)[0][0] if weights else 0}
    return sorted(rows.values(), key=lambda row: _weight(row, order), reverse=True)


def _client(row: Mapping[str, Any]) -> str:
    host = f"[{row['host']}]" if ":" in row["host"] else row["host"] or "(closed)"
    address = f"{host}:{row['port']}" if row["port"] else host
    more = f" +{row['connections'] - 1}" if row.get("connections", 0) > 1 else ""
    return f"{address}{more}{' (etcd)' if row['is_etcd'] else ''}"


def _figures(row: dict[str, Any]) -> list[str]:
    counts = [
        f"{rate:,.{0 if rate >= 10 or not rate else 1}f}" for rate in (row[f"{name}_per_s"] for name in RATES[:3])
    ]
    return [*counts, *(shown_bytes(row[f"{name}_per_s"]) for name in RATES[3:]), f"{row['watches']:,}"]


def lines_of(load: ClusterLoad, limit: int) -> list[str]:
    """Format the client, prefix and slowest-request tables."""
    figures = ("REQ/S", "WRITES/S", "ERR/S", "IN/S", "OUT/S", "WATCHES")
    missing = f"; no data from {', '.join(load['missing'])}" if load["missing"] else ""
    clients = [[_client(row), row["user"] or "-", *_figures(row)] for row in load["clients"][:limit]]
    slowest = [
        [
            shown_time(row["took_ms"]),
            row["op"],
            cut_to(40, row["key"]),
            _client(row),
            row["user"] or "-",
            row["node"],
        ]
        for row in load["slowest"][:limit]
    ]
    return [
        printable(f"load over the last {shown_time(load['window_ms'])}{missing}"),
        "",
        *table_lines(("CLIENT", "USER", *figures), clients),
        "",
        *table_lines(
            ("PREFIX", *figures),
            [[cut_to(40, row["prefix"]), *_figures(row)] for row in load["prefixes"][:limit]],
        ),
        "",
        *table_lines(("SLOWEST", "OP", "KEY", "CLIENT", "USER", "NODE"), slowest),
    ]


@with_settings(timeout=LOOK_TIMEOUT)
def top(
    settings: Settings,
    sort: Annotated[Order, typer.Option(help="Column to sort the tables by.")] = Order.REQUESTS,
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

    how = settings.format()
    is_live = sys.stdout.isatty() and not once and how is not Format.JSON
    with settings.store() as store, suppress(*([KeyboardInterrupt] if is_live else [])):
        surveyor = Surveyor(store, settings.endpoints, diagnostics=False)
        survey = surveyor.take()
        # The first usage request makes the nodes start counting.
        gather(store, survey)
        while True:
            time.sleep(AGAIN_S)
            load = gather(store, survey, sort)
            if not is_live:
                break
            width, height = shutil.get_terminal_size()
            line(HOME + "\n".join(cut_to(width, text) for text in lines_of(load, limit or max(1, (height - 8) // 3))))
            survey = surveyor.take()
        if how is Format.JSON:
            show_json(load | {table: load[table][:limit] for table in ("clients", "prefixes", "slowest")})
        else:
            line("\n".join(lines_of(load, limit or 10)))
