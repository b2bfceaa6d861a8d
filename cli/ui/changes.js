// The Changes view: the newest changes first, and older ones on request. The rows never have a gap.

import {$, h, paragraph, setChildren, span, table} from "./dom.js";
import {formatCount, formatTimestamp, plural, preview, renderAuthor} from "./format.js";
import {keepCurrent, refresh} from "./freshness.js";
import {describeHistoryStart, errorMessage, limitNote, UNREADABLE_KEYS_TEXT} from "./messages.js";
import {refreshChildren} from "./patch.js";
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
const changesTable = events => table(COLUMNS, events, "No changes in the history.");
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

function showSummary({events, hasOlder, historyStart}) {
  const oldest = events.length > 0 && oldestPosition(events);
  const summary = `${hasOlder ? "The latest" : "All"} ${plural(events.length, "change")}.`;
  const rest = oldest.unlisted > 0 && ` Revision ${oldest.revision} has ${formatCount(oldest.unlisted)} more.`;
  refreshChildren($("following"), oldest && [summary, rest]);
  refreshChildren($("older-note"), paragraph("faint", hasOlder ? rest : describeHistoryStart(historyStart)));
  $("show-older").hidden = !oldest || !hasOlder;
}

function showLimits({is_limited, are_authors_hidden}) {
  const limits = [is_limited && UNREADABLE_KEYS_TEXT, are_authors_hidden && "Only admins can view who made a change."];
  refreshChildren($("changes-limit"), limits.some(Boolean) && limitNote(limits.filter(Boolean).join(" ")));
}

async function showOlder(log) {
  setPaused(true);
  const {events} = log,
    {revision, listed} = oldestPosition(events);
  setChildren($("older-note"), paragraph("faint", "Loading…"));
  try {
    const page = await callApi("changes", {prefix_id: log.prefix, revision, skip: listed});
    if (log.events !== events || !log.table.isConnected) return;
    log.events = [...events, ...page.events];
    log.hasOlder = !page.is_complete;
    log.historyStart = page.history_start;
    const rows = tableRows(page.events);
    log.table.querySelector("tbody").append(...rows);
    if (!log.hasOlder && document.activeElement === $("show-older")) rows[0]?.querySelector("a").focus();
    showSummary(log);
  } catch (error) {
    if (log.table.isConnected) setChildren($("older-note"), errorMessage(error));
  }
}

// Builds only the new rows, because rebuilding all rows every second is too slow on a phone.
function showNewer(log, {events, revision, is_complete, history_start}) {
  const isContinued = is_complete && log.revision > 0;
  log.revision = revision;
  log.historyStart = history_start;
  if (isContinued && !events.length) return showSummary(log);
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

// A user cannot read a row, or reach its link, in a table that keeps moving.
const findPause = () =>
  (isPaused() && "press Resume to continue") ||
  ($("view-changes").hidden && "the view is hidden") ||
  ($("events").contains(document.activeElement) && "the table has the focus") ||
  ($("events").getBoundingClientRect().top < 0 && "you have scrolled down");

export function showChanges(prefix) {
  const log = {prefix, revision: 0, events: [], hasOlder: false, historyStart: null, table: null};
  $("follow-prefix").value = unhex(prefix);
  setChildren($("following"), "Loading…");
  setChildren($("events"));
  setChildren($("older-note"));
  Object.assign($("show-older"), {hidden: true, onclick: () => showOlder(log)});
  setPaused(false);
  const load = async read => {
    const page = await read("changes", {prefix_id: prefix, after: log.revision});
    return () => {
      showLimits(page);
      showNewer(log, page);
    };
  };
  const showError = error => setChildren($("following"), errorMessage(error));
  return keepCurrent($("events"), load, {intervalMs: 1000, showError, findPause});
}

$("pause").onclick = () => {
  setPaused(!isPaused());
  if (!isPaused()) refresh($("events"));
};
