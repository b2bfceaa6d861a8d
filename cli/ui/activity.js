// The Load, Locks and Changes views.

import {$, ask, fill, h, refill, remark, say, table} from "./dom.js";
import {count, failure, foldersOf, hex, keyLink, moment, plural, preview, prose, size, time} from "./format.js";

const EVENTS_MAX = 100, ROWS_MAX = 20;

export async function lookAtLoad() {
  let load;
  try {
    load = await ask("load", {sort: $("sort").value});
  } catch (error) {
    return fill($("usage"), error.kind === "PermissionDenied" ? remark("faint", "Only admins can view load statistics.") : failure(error));
  }
  const address = row => [
    say("data", (row.host.includes(":") ? `[${row.host}]` : row.host || "(closed)") + (row.port ? `:${row.port}` : "")),
    row.connections > 1 && say("faint", ` and ${row.connections - 1} more`), row.is_etcd && say("faint", " (etcd)"), row.user && [" ", h("b", {}, row.user)]];
  const figures = [
    ["Requests/s", "number", row => count(row.requests_per_s)], ["Writes/s", "number", row => count(row.writes_per_s)],
    ["Errors/s", "number", row => say(row.errors_per_s ? "problem" : "", count(row.errors_per_s))],
    ["In/s", "number", row => size(row.received_bytes_per_s)], ["Out/s", "number", row => size(row.sent_bytes_per_s)],
    ["Watches", "number", row => count(row.watches)]];
  const prefix = row => row.prefix.startsWith("(") ? say("faint", row.prefix) : h("a", {class: "data", href: `#keys/${hex(row.prefix)}`}, row.prefix);
  const card = (title, columns, rows) => h("div", {class: "card"}, h("h2", {}, title), table(columns, rows.slice(0, ROWS_MAX), "No requests."));
  $("window").textContent = (load.window_ms < 1000 ? "Collecting data…" : `Load over the last ${time(load.window_ms)}`) + (load.missing.length ? `; no data from ${load.missing.join(", ")}` : "");
  refill($("usage"),
    card("By client", [["Client and user", "wide", address], ...figures], load.clients),
    card("By prefix", [["Prefix", "wide", prefix], ...figures], load.prefixes),
    card("Slowest requests", [
      ["Duration", "short bare", row => time(row.took_ms)], ["Operation", "bare", row => row.op], ["Key", "wide", row => say("data", row.key)],
      ["Client", "", address], ["Node", "", row => say("data", row.node)]], load.slowest.slice(0, 10)));
}

const contender = ({value, lease}) => value.text && value.text !== "null" ? preview(value) : say("faint", `lease ${lease}`);

function waiters(lock) {
  const unnamed = lock.waiting - lock.waiters.length;
  return [
    h("ol", {class: "waiters"}, lock.waiters.map(each => h("li", {}, contender(each), say("faint", ` since ${moment(each.created_at_ms)}`)))),
    unnamed > 0 && h("a", {href: `#keys/${foldersOf(lock.key.id).at(-1)}`}, `${count(unnamed)} more`),
    !lock.waiting && say("faint", "no waiters")];
}

export async function lookAtLocks() {
  try {
    const {locks, is_all} = await ask("locks");
    refill($("held"), table([
      ["Name", "wide", lock => keyLink(lock.key, lock.name)],
      ["Holder", "", contender],
      ["Lease", "", lock => say("data", lock.lease)],
      ["Queued at", "short", lock => moment(lock.created_at_ms)],
      ["Lease expires in", "number", lock => lock.lease && time(lock.left_ms)],
      ["Waiters", "wide", waiters],
    ], locks, "No locks are held."), !is_all && remark("warning", "This list may be incomplete, because the store has too many locks or leased keys."));
  } catch (error) {
    fill($("held"), failure(error));
  }
}

let stream = null;
export const stopFollowing = () => stream?.close();

export function follow(id) {
  const events = [];
  let total = 0;
  const state = (kind, text) => fill($("following"), say(kind, prose(text)));
  // Build only the new rows, because rebuilding all rows several times a second is too slow on a phone.
  const show = () => {
    const added = table([
      ["Received", "short bare", event => event.at], ["Revision", "short", event => String(event.mod_revision)],
      ["Change", "bare", event => say(event.kind === "put" ? "ok" : "problem", event.kind)], ["Key", "wide", event => keyLink(event.key)],
      ["Value", "wide", event => event.kind === "put" && preview(event.value)],
    ], events.splice(0), "No changes yet.");
    const rows = $("events").querySelector("tbody");
    if (!rows) return fill($("events"), added);
    rows.prepend(...added.querySelectorAll("tbody tr"));
    [...rows.children].slice(EVENTS_MAX).forEach(row => row.remove());
  };
  fill($("events"));
  state("", "Connecting…");
  show();
  stream = new EventSource(`changes?prefix_id=${id}`);
  stream.onerror = () => state("problem", "`danube-raft ui` is not responding.");
  stream.onmessage = message => {
    const batch = JSON.parse(message.data), at = new Date().toLocaleTimeString("sv");
    if (batch.error != null) {
      stream.close();
      return state("problem", batch.error);
    }
    total += batch.count;
    events.unshift(...batch.events.map(event => ({...event, at})).reverse());
    events.length = Math.min(events.length, EVENTS_MAX);
    if (!batch.is_connected) state("warning", "Disconnected from the cluster. The watch resumes when a node is available.");
    else state("", `${plural(total, "change")} so far` + (total > EVENTS_MAX ? "; only some of the latest are listed." : "."));
    // Do not update the table while it has focus, so that a keyboard user can reach a link.
    if (events.length && $("pause").ariaPressed !== "true" && !$("events").contains(document.activeElement)) show();
  };
  $("pause").onclick = () => {
    const pauses = $("pause").ariaPressed !== "true";
    $("pause").ariaPressed = String(pauses);
    $("pause").textContent = pauses ? "Resume" : "Pause";
    if (!pauses) show();
  };
}
