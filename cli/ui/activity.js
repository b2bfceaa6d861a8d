// The Load and Locks views.

import {$, h, paragraph, refreshChildren, setChildren, span, table} from "./dom.js";
import {errorMessage, formatBytes, formatCount, formatDuration, formatTimestamp, preview} from "./format.js";
import {keepCurrent} from "./freshness.js";
import {hex, keyLink, keysHref, leaseLink, parentFolder} from "./route.js";

const MAX_ROWS = 20;

export function showLoad(sort = "requests") {
  $("sort").value = sort;
  $("window").textContent = "";
  setChildren($("usage"), paragraph("faint", "Loading…"));
  const showError = error =>
    setChildren(
      $("usage"),
      error.kind === "PermissionDenied"
        ? paragraph("faint", "Only admins can view load statistics.")
        : errorMessage(error),
    );
  const load = async read => {
    const statistics = await read("load", {sort});
    return () => renderLoad(statistics);
  };
  keepCurrent($("usage"), load, {showError, loadMs: 8000});
}

function renderLoad(load) {
  const address = row => [
    span(
      "data",
      (row.host.includes(":") ? `[${row.host}]` : row.host || "(closed)") + (row.port ? `:${row.port}` : ""),
    ),
    row.connections > 1 && span("faint", ` and ${row.connections - 1} more`),
    row.is_etcd && span("faint", " (etcd)"),
    row.user && [" ", h("b", {}, row.user)],
  ];
  const rateColumns = [
    ["Requests/s", "number", row => formatCount(row.requests_per_s)],
    ["Writes/s", "number", row => formatCount(row.writes_per_s)],
    ["Errors/s", "number", row => span(row.errors_per_s ? "problem" : "", formatCount(row.errors_per_s))],
    ["In/s", "number", row => formatBytes(row.received_bytes_per_s)],
    ["Out/s", "number", row => formatBytes(row.sent_bytes_per_s)],
    ["Watches", "number", row => formatCount(row.watches)],
  ];
  const prefix = row =>
    row.prefix.startsWith("(")
      ? span("faint", row.prefix)
      : h("a", {class: "data", href: keysHref(hex(row.prefix))}, row.prefix);
  const card = (title, columns, rows) =>
    h("div", {class: "card"}, h("h2", {}, title), table(columns, rows.slice(0, MAX_ROWS), "No requests."));
  $("window").textContent =
    (load.window_ms < 1000 ? "Collecting data…" : `Load over the last ${formatDuration(load.window_ms)}`) +
    (load.missing.length ? `; no data from ${load.missing.join(", ")}` : "");
  refreshChildren(
    $("usage"),
    card("By client", [["Client and user", "wide", address], ...rateColumns], load.clients),
    card("By prefix", [["Prefix", "wide", prefix], ...rateColumns], load.prefixes),
    card(
      "Slowest requests",
      [
        ["Duration", "short bare", row => formatDuration(row.took_ms)],
        ["Operation", "bare", row => row.op],
        ["Key", "wide", row => span("data", row.key)],
        ["Client", "", address],
        ["Node", "", row => span("data", row.node)],
      ],
      load.slowest.slice(0, 10),
    ),
  );
}

const lockOwner = ({value, lease}) =>
  value.text && value.text !== "null" ? preview(value) : span("faint", `lease ${lease}`);

function waiterList(lock) {
  const unlistedCount = lock.waiting - lock.waiters.length;
  return [
    h(
      "ol",
      {class: "waiters"},
      lock.waiters.map(waiter =>
        h("li", {}, lockOwner(waiter), span("faint", ` since ${formatTimestamp(waiter.created_at_ms)}`)),
      ),
    ),
    unlistedCount > 0 &&
      h("a", {href: keysHref(parentFolder(lock.key.id))}, `${formatCount(unlistedCount)} more`),
    !lock.waiting && span("faint", "no waiters"),
  ];
}

const LOCK_COLUMNS = [
  ["Name", "wide", lock => keyLink(lock.key, lock.name)],
  ["Holder", "", lockOwner],
  ["Lease", "", lock => leaseLink(lock.lease)],
  ["Queued at", "short", lock => formatTimestamp(lock.created_at_ms)],
  ["Lease expires in", "number", lock => lock.lease && formatDuration(lock.left_ms)],
  ["Waiters", "wide", waiterList],
];
const INCOMPLETE_TEXT = "This list may be incomplete, because the store has too many locks or leased keys.";

export function showLocks() {
  setChildren($("held"), paragraph("faint", "Loading…"));
  keepCurrent($("held"), async read => {
    const {locks, is_all} = await read("locks");
    return () =>
      refreshChildren(
        $("held"),
        table(LOCK_COLUMNS, locks, "No locks are held."),
        !is_all && paragraph("warning", INCOMPLETE_TEXT),
      );
  });
}
