// Keeps the visible views current, and marks them when they are not. No other module polls, or decides what is old.
//
// A view is an element with a function `load(read)`, which reads with `read(name, query)` and returns a function that
// shows the result. Data is as old as the request for it, so a request that hangs needs no timeout to be noticed.

import {$, h, setChildren} from "./dom.js";
import {formatDuration, renderInlineCode} from "./format.js";
import {errorMessage} from "./messages.js";
import {refreshChildren} from "./patch.js";
import {callApi, NO_RESPONSE_TEXT} from "./request.js";

const TICK_MS = 500,
  PING_INTERVAL_MS = 1000,
  PING_TIMEOUT_MS = 4000;
// The nodes count each denied request as an error.
const DENIED_INTERVAL_MS = 30000;

// How long a pressed pointer may hold back updates, and how long its click may follow its release.
const MAX_PRESS_MS = 5000,
  CLICK_DELAY_MS = 100;

const views = new Map();
let isConnected = true,
  tickTimer = null,
  clickEndsAt = 0;

// New data can move the target of a click from under the pointer.
const isClicking = () => Date.now() < clickEndsAt;
addEventListener("pointerdown", () => (clickEndsAt = Date.now() + MAX_PRESS_MS));
for (const type of ["pointerup", "pointercancel"])
  addEventListener(type, () => (clickEndsAt = Date.now() + CLICK_DELAY_MS));

// Replaces the view of `element`, and returns it. Options:
//   intervalMs    the pause between two loads. With Infinity, only a failed load is repeated
//   loadMs        how long a load may take before the view counts as old
//   showError     shows the error of a view that has no data yet
//   findPause     returns a reason why new data must not be shown now
//   onOutdated    gets the cause and `isConnected` while the view is old. Such a view also loads while it is hidden
export function keepCurrent(element, load, options = {}) {
  stopUpdates(element);
  const view = {
    intervalMs: 2000,
    loadMs: 4000,
    showError: error => setChildren(element, errorMessage(error)),
    ...options,
    element,
    load,
    request: null,
    dueAt: 0,
    // When the last loaded and the last shown data were known to be current. 0 is an unknown time.
    loadedAt: null,
    shownAt: null,
    failure: null,
  };
  views.set(element, view);
  view.firstLoad = update(view, true);
  return view;
}

export function stopUpdates(element) {
  views.get(element)?.request?.abort();
  views.delete(element);
  element.classList.remove("stale");
}

// Loads a view now, for an action of the user, which overrides a pause.
export const refresh = element => views.has(element) && update(views.get(element), true);

async function update(view, isRequested) {
  view.request?.abort();
  const {signal} = (view.request = new AbortController());
  let readAt = Date.now(),
    failure = null,
    delayMs = null;
  const read = async (name, query) => {
    const response = await callApi(name, query, {signal}),
      {cause, age_ms} = response.staleness ?? {};
    if (cause) [failure, readAt] = [cause, age_ms == null ? 0 : Math.min(readAt, Date.now() - age_ms)];
    while (!isRequested && isClicking()) await new Promise(resolve => setTimeout(resolve, CLICK_DELAY_MS));
    return response;
  };
  try {
    const show = await view.load(read);
    if (signal.aborted) return;
    view.loadedAt = readAt;
    if (isRequested || view.shownAt === null || !findPause(view)) {
      view.shownAt = readAt;
      show?.();
    }
  } catch (error) {
    if (signal.aborted) return;
    if (!error.kind) reportError(error);
    if (view.shownAt === null) view.showError(error);
    failure = error.message;
    if (error.kind === "PermissionDenied") delayMs = DENIED_INTERVAL_MS;
  }
  delayMs ??= failure ? Math.min(view.intervalMs, 2000) : view.intervalMs;
  Object.assign(view, {failure, request: null, dueAt: Date.now() + delayMs});
  markViews();
}

const isVisible = view => !view.element.closest("[hidden]");

// New content would change or drop the selection.
function findPause({element, findPause}) {
  const selection = getSelection(),
    focused = document.activeElement;
  const hasSelection =
    (!selection.isCollapsed && selection.getRangeAt(0).intersectsNode(element)) ||
    (element.contains(focused) && focused.matches("textarea") && focused.selectionStart !== focused.selectionEnd);
  return findPause?.() || (hasSelection && "text is selected");
}

// Why the data of a view is old, if it is.
function findCause(view) {
  if (!isConnected) return NO_RESPONSE_TEXT;
  const isOverdue = view.loadedAt !== null && Date.now() - view.loadedAt > view.intervalMs + 2 * view.loadMs;
  return view.failure ?? (isOverdue && "waiting for the cluster");
}

function markViews() {
  if (isClicking()) return;
  const marks = [];
  for (const view of views.values()) {
    const cause = findCause(view),
      hasData = isVisible(view) && view.shownAt !== null;
    if (cause) view.onOutdated?.(cause, isConnected);
    view.element.classList.toggle("stale", hasData && Boolean(cause));
    const pause = hasData && view.intervalMs < Infinity && findPause(view);
    if (hasData && cause) marks.unshift({level: "problem", title: "Out of date", view, text: cause});
    else if (pause && view.loadedAt > view.shownAt) marks.push({level: "note", title: "Paused", view, text: pause});
  }
  showMark(marks);
}

function showMark([mark, ...others]) {
  $("freshness").hidden = !mark;
  if (!mark) return;
  const shownAt = Math.min(...[mark, ...others].map(({view}) => view.shownAt)),
    ageMs = 1000 * Math.max(1, Math.round((Date.now() - shownAt) / 1000));
  $("freshness").className = mark.level;
  // Screen readers announce the status, so it leaves out the age.
  refreshChildren($("freshness-status"), h("b", {}, `${mark.title}: `), renderInlineCode(mark.text), ".");
  $("freshness-age").textContent = shownAt
    ? `This data was last current ${formatDuration(ageMs)} ago.`
    : "The age of this data is unknown.";
}

// Loads the views that are due. Marks follow with the first response or the next tick, so that a view which the user
// has just opened does not flicker. A hidden tab puts no load on the nodes.
export function updateViews() {
  clearTimeout(tickTimer);
  tickTimer = setTimeout(() => {
    updateViews();
    markViews();
  }, TICK_MS);
  if (document.hidden) return;
  for (const view of views.values())
    if (!view.request && Date.now() >= view.dueAt && (isVisible(view) || view.onOutdated)) update(view, false);
}

// In an outage, other requests take seconds, so only this one can tell a frozen server from a slow cluster.
async function ping() {
  if (!document.hidden) {
    const wasConnected = isConnected;
    isConnected = Boolean(await callApi("ping", {}, {timeoutMs: PING_TIMEOUT_MS}).catch(() => null));
    if (isConnected !== wasConnected) markViews();
  }
  setTimeout(ping, PING_INTERVAL_MS);
}

document.addEventListener("visibilitychange", updateViews);
ping();
