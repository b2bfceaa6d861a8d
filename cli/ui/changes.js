// The Changes view: the newest changes first, and older ones on request. The rows never have a gap.

import {$, button, h, setChildren, span, table} from "./dom.js";
import {errorMessage, formatCount, formatTimestamp, plural, preview, renderAuthor} from "./format.js";
import {keepCurrent, refresh} from "./freshness.js";
import {callApi} from "./request.js";
import {keyLink, unhex} from "./route.js";

// New changes push out the rows beyond this number.
const MAX_ROWS = 200;
const COLUMNS = [
  ["Time", "short bare", event => (event.time_ms ? formatTimestamp(event.time_ms) : span("faint", "unknown"))],
  ["Revision", "short", event => String(event.mod_revision)],
  ["Change", "bare", event => span(event.kind === "put" ? "ok" : "problem", event.kind)],
  ["By", "bare", renderAuthor],
  ["Key", "wide", event => keyLink(event.key)],
  ["Value", "wide", event => event.kind === "put" && preview(event.value)],
];
const changesTable = events => table(COLUMNS, events, "No retained changes.");
const tableRows = events => changesTable(events).querySelectorAll("tbody tr");

const isPaused = () => $("pause").ariaPressed === "true";
function setPaused(shouldPause) {
  $("pause").ariaPressed = String(shouldPause);
  $("pause").textContent = shouldPause ? "Resume" : "Pause";
}

// The oldest listed revision, and how many of its changes are listed.
function oldestPosition(events) {
  const {mod_revision, revision_changes} = events.at(-1),
    listed = events.filter(event => event.mod_revision === mod_revision).length;
  return {revision: mod_revision, listed, unlisted: revision_changes - listed};
}

function showSummary(log) {
  const {events, hasOlder} = log,
    oldest = events.length > 0 && oldestPosition(events);
  const summary = `${hasOlder ? "The latest" : "All"} ${plural(events.length, "retained change")}.`;
  const rest = oldest.unlisted > 0 && ` Revision ${oldest.revision} has ${formatCount(oldest.unlisted)} more.`;
  setChildren($("following"), oldest && [summary, rest]);
  setChildren($("older"), oldest && hasOlder && [button("Show older changes", () => showOlder(log)), rest]);
}

async function showOlder(log) {
  setPaused(true);
  const {events} = log,
    {revision, listed} = oldestPosition(events);
  setChildren($("older"), span("faint", "Loading…"));
  try {
    const page = await callApi("changes", {prefix_id: log.prefix, revision, skip: listed});
    if (log.events !== events || !log.table.isConnected) return;
    Object.assign(log, {events: [...events, ...page.events], hasOlder: !page.is_complete});
    log.table.querySelector("tbody").append(...tableRows(page.events));
    showSummary(log);
    $("older").querySelector("button")?.focus({preventScroll: true});
  } catch (error) {
    if (!log.table.isConnected) return;
    showSummary(log);
    $("older").append(errorMessage(error));
  }
}

// Builds only the new rows, because rebuilding all rows every second is too slow on a phone.
function showNewer(log, {events, revision, is_complete}) {
  const isContinued = is_complete && log.revision > 0;
  log.revision = revision;
  if (isContinued && !events.length) return;
  if (isContinued && log.events.length) {
    const rows = log.table.querySelector("tbody");
    rows.prepend(...tableRows(events));
    [...rows.children].slice(MAX_ROWS).forEach(row => row.remove());
    log.hasOlder ||= events.length + log.events.length > MAX_ROWS;
    log.events = [...events, ...log.events].slice(0, MAX_ROWS);
  } else {
    Object.assign(log, {events, hasOlder: !is_complete, table: h("div", {}, changesTable(events))});
    setChildren($("events"), log.table);
  }
  showSummary(log);
}

// A keyboard user could not reach a link in a table that keeps moving.
const findPause = () =>
  (isPaused() && "press Resume to continue") ||
  ($("events").contains(document.activeElement) && "the table has the focus");

export function showChanges(prefix) {
  const log = {prefix, revision: 0, events: [], hasOlder: false, table: null};
  $("follow-prefix").value = unhex(prefix);
  setChildren($("following"), "Loading…");
  setChildren($("events"));
  setChildren($("older"));
  setPaused(false);
  const load = async read => {
    const page = await read("changes", {prefix_id: prefix, after: log.revision});
    return () => showNewer(log, page);
  };
  const showError = error => setChildren($("following"), errorMessage(error));
  keepCurrent($("events"), load, {intervalMs: 1000, showError, findPause});
}

$("pause").onclick = () => {
  setPaused(!isPaused());
  if (!isPaused()) refresh($("events"));
};
