// The Load and Locks views.

import {$, h, paragraph, setChildren, span, table} from "./dom.js";
import {
  formatBytes,
  formatCount,
  formatDuration,
  formatTimestamp,
  plural,
  preview,
  renderInlineCode,
} from "./format.js";
import {keepCurrent} from "./freshness.js";
import {errorMessage, limitNote} from "./messages.js";
import {refreshChildren} from "./patch.js";
import {hex, keyLink, keysHref, leaseLink, parentFolder} from "./route.js";

const MAX_ROWS = 20;

export function showLoad(wantedSort) {
  $("sort").value = wantedSort;
  const sort = ($("sort").value ||= "requests");
  $("window").textContent = "";
  setChildren($("usage"), paragraph("faint", "Loading…"));
  const showError = error =>
    setChildren(
      $("usage"),
      error.kind === "PermissionDenied" ? limitNote("Only admins can view load statistics.") : errorMessage(error),
    );
  const load = async read => {
    const statistics = await read("load", {sort});
    return () => renderLoad(statistics, sort);
  };
  return keepCurrent($("usage"), load, {showError, loadMs: 8000});
}

function describeClient({host, user, is_etcd}, port) {
  const address = (host.includes(":") ? `[${host}]` : host || "(closed)") + (port ? `:${port}` : "");
  return [span("data", address), is_etcd && span("faint", " (etcd)"), user && [" ", h("b", {}, user)]];
}

// The port helps to find a process. It is only the busiest connection by the sorted column.
function describeConnections(row, sort) {
  if (!row.connections) return "sum of all its connections";
  if (row.connections === 1) return `1 connection, from port ${row.port}`;
  const sum = `sum of ${plural(row.connections, "connection")}`;
  // Watches are a count, and the other columns are rates. With a total of zero, no port is the busiest.
  const isColumnZero = (row[`${sort}_per_s`] ?? row[sort]) === 0;
  return isColumnZero ? sum : `${sum}; most ${sort} from port ${row.port}`;
}

function loadCard(title, columns, rows) {
  const hint = `The top ${MAX_ROWS} of ${rows.length} rows. \`danube-raft top --limit ${rows.length}\` lists all.`;
  return h(
    "div",
    {class: "card"},
    h("h2", {}, title),
    table(columns, rows.slice(0, MAX_ROWS), "No requests."),
    rows.length > MAX_ROWS && paragraph("faint", renderInlineCode(hint)),
  );
}

function renderLoad(load, sort) {
  const clientGroup = row => [describeClient(row), h("div", {class: "faint"}, describeConnections(row, sort))];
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
  $("window").textContent =
    (load.window_ms < 1000 ? "Collecting data…" : `Load over the last ${formatDuration(load.window_ms)}`) +
    (load.missing.length ? `; no data from ${load.missing.join(", ")}` : "");
  refreshChildren(
    $("usage"),
    loadCard("By host and user", [["Host and user", "wide", clientGroup], ...rateColumns], load.clients),
    loadCard("By prefix", [["Prefix", "wide", prefix], ...rateColumns], load.prefixes),
    loadCard(
      "Slowest requests",
      [
        ["Duration", "short bare", row => formatDuration(row.took_ms)],
        ["Operation", "bare", row => row.op],
        ["Key", "wide", row => span("data", row.key)],
        ["Client", "", row => describeClient(row, row.port)],
        ["Node", "", row => span("data", row.node)],
      ],
      load.slowest,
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
  return keepCurrent($("held"), async read => {
    const {locks, is_all, is_limited} = await read("locks");
    return () =>
      refreshChildren(
        $("held"),
        is_limited && limitNote("It omits the locks whose keys you may not read."),
        table(LOCK_COLUMNS, locks, is_limited ? "You can see no held locks." : "No locks are held."),
        !is_all && paragraph("warning", INCOMPLETE_TEXT),
      );
  });
}
