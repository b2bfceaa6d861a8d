// Moves through the browser's history, and returns the reader to where they have left a view.
//
// A page cannot prevent Back or Forward. Each entry therefore has its position as its state, so that a step which the
// user cancels can be reversed, and no entry is overwritten.

import {currentRoute, parseRoute} from "./route.js";

let router = null;
let position = history.state ?? 0;
let shownView = null;
// By position: the scroll offset and the focus with which the user has left each entry.
const bookmarks = new Map();

function leaveEntry(newPosition) {
  bookmarks.set(position, {top: scrollY, focused: new WeakRef(document.activeElement)});
  position = newPosition;
}

// Returns a promise if the content has yet to load.
function showRoute() {
  const target = currentRoute(),
    loading = router.show(target);
  if (target.view !== shownView) scrollTo(0, 0);
  shownView = target.view;
  return loading;
}

export function goTo(hash, {replace = false} = {}) {
  if (!router.canOpen(parseRoute(hash))) return;
  if (replace || hash === location.hash) history.replaceState(position, "", hash);
  else {
    leaveEntry(position + 1);
    history.pushState(position, "", hash);
  }
  showRoute();
}

async function followTraversal() {
  // A typed URL has no state yet. It is a new entry, unless it is the current URL, which the active tab links to.
  const isTyped = history.state === null;
  const isCurrent = location.hash === document.querySelector("nav [aria-current]").hash;
  const newPosition = history.state ?? (isCurrent ? position : position + 1);
  history.replaceState(newPosition, "");

  // Reversing a cancelled step is a traversal too, which ends at the entry that is still shown.
  if (newPosition === position) return;
  if (!router.canOpen(currentRoute())) return history.go(position - newPosition);

  leaveEntry(newPosition);
  await showRoute();

  const hasMovedOn = position !== newPosition;
  const bookmark = bookmarks.get(newPosition);
  // The bookmark at the position of a typed URL belongs to an entry that the browser has dropped.
  if (isTyped || hasMovedOn || !bookmark) return;
  bookmark.focused.deref()?.focus({preventScroll: true});
  scrollTo(0, bookmark.top);
}

// Following a link would drop the later entries before the user can cancel.
function followLink(event) {
  const link = event.target.closest("a[href^='#']");
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  goTo(link.hash);
}

// `canOpen(route)` may ask the user. `show(route)` returns a promise if the content has yet to load.
export function startNavigation(canOpen, show) {
  router = {canOpen, show};
  // The browser would scroll before the view is shown. Only a reload leaves that to it.
  addEventListener("pageshow", () => (history.scrollRestoration = "manual"));
  addEventListener("pagehide", () => (history.scrollRestoration = "auto"));
  history.replaceState(position, "");
  addEventListener("popstate", followTraversal);
  addEventListener("click", followLink);
  showRoute();
}
