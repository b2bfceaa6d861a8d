// The Load, Locks and Changes views.

import {$, callApi, h, paragraph, refreshChildren, setChildren, span, table} from "./dom.js";
import {
  errorMessage,
  formatBytes,
  formatCount,
  formatDuration,
  formatTimestamp,
  plural,
  preview,
  renderAuthor,
  renderInlineCode,
} from "./format.js";
import {hex, keyLink, keysHref, leaseLink, parentFolder} from "./route.js";

const MAX_EVENTS = 100,
  MAX_ROWS = 20;

export async function refreshLoad() {
  let load;
  try {
    load = await callApi("load", {sort: $("sort").value});
  } catch (error) {
    return setChildren(
      $("usage"),
      error.kind === "PermissionDenied"
        ? paragraph("faint", "Only admins can view load statistics.")
        : errorMessage(error),
    );
  }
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

export async function refreshLocks() {
  try {
    const {locks, is_all} = await callApi("locks");
    refreshChildren(
      $("held"),
      table(
        [
          ["Name", "wide", lock => keyLink(lock.key, lock.name)],
          ["Holder", "", lockOwner],
          ["Lease", "", lock => leaseLink(lock.lease)],
          ["Queued at", "short", lock => formatTimestamp(lock.created_at_ms)],
          ["Lease expires in", "number", lock => lock.lease && formatDuration(lock.left_ms)],
          ["Waiters", "wide", waiterList],
        ],
        locks,
        "No locks are held.",
      ),
      !is_all &&
        paragraph("warning", "This list may be incomplete, because the store has too many locks or leased keys."),
    );
  } catch (error) {
    setChildren($("held"), errorMessage(error));
  }
}

let stream = null;
export const stopWatching = () => stream?.close();

export function watchChanges(id) {
  const events = [];
  let total = 0,
    isSampled = false;
  const setStatus = (kind, text) => setChildren($("following"), span(kind, renderInlineCode(text)));
  // Build only the new rows, because rebuilding all rows several times a second is too slow on a phone.
  const renderEvents = () => {
    const newTable = table(
      [
        ["Time", "short bare", event => (event.time_ms ? formatTimestamp(event.time_ms) : span("faint", "unknown"))],
        ["Revision", "short", event => String(event.mod_revision)],
        ["Change", "bare", event => span(event.kind === "put" ? "ok" : "problem", event.kind)],
        ["By", "bare", renderAuthor],
        ["Key", "wide", event => keyLink(event.key)],
        ["Value", "wide", event => event.kind === "put" && preview(event.value)],
      ],
      events.splice(0),
      "No retained changes.",
    );
    const rows = $("events").querySelector("tbody");
    if (!rows) return setChildren($("events"), newTable);
    rows.prepend(...newTable.querySelectorAll("tbody tr"));
    [...rows.children].slice(MAX_EVENTS).forEach(row => row.remove());
  };
  setChildren($("events"));
  setStatus("", "Connecting…");
  stream = new EventSource(`changes?prefix_id=${id}`);
  stream.onerror = () => setStatus("problem", "`danube-raft ui` is not responding.");
  stream.onmessage = message => {
    const batch = JSON.parse(message.data);
    if (batch.error != null) {
      stream.close();
      return setStatus("problem", batch.error);
    }
    total += batch.count;
    isSampled ||= total > MAX_EVENTS || batch.count > batch.events.length;
    events.unshift(...batch.events.reverse());
    events.length = Math.min(events.length, MAX_EVENTS);
    if (!batch.is_connected)
      setStatus("warning", "Disconnected from the cluster. The watch resumes when a node is available.");
    else setStatus("", `${plural(total, "new change")} so far` + (isSampled ? "; only some are listed." : "."));
    // Do not update the table while it has focus, so that a keyboard user can reach a link.
    if ($("pause").ariaPressed !== "true" && !$("events").contains(document.activeElement)) renderEvents();
  };
  $("pause").onclick = () => {
    const isPaused = $("pause").ariaPressed !== "true";
    $("pause").ariaPressed = String(isPaused);
    $("pause").textContent = isPaused ? "Resume" : "Pause";
    if (!isPaused) renderEvents();
  };
}
