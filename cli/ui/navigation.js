// Moves through the browser's history, and returns the reader to where they have left a view.
//
// A page cannot prevent Back or Forward. Each entry therefore has its position as its state, so that a step which the
// user cancels can be reversed, and no entry is overwritten.

import {currentRoute, parseRoute} from "./route.js";

let router = null;
let position = history.state ?? 0;
let shown = null;
// The scroll position with which each URL was left, and the focus if it was left for another view.
const places = new Map();

async function showRoute() {
  const target = currentRoute(),
    {hash} = location;
  const isOtherView = target.view !== shown?.view;
  if (shown) places.set(shown.hash, {top: scrollY, focused: isOtherView && document.activeElement.closest("main *")});
  shown = {view: target.view, hash};

  const loading = router.show(target);
  if (isOtherView) scrollTo(0, 0);
  await loading;

  const place = places.get(hash);
  if (!place || shown.hash !== hash) return;
  if (place.focused && isOtherView) place.focused.focus({preventScroll: true});
  scrollTo(0, place.top);
}

export function goTo(hash, {replace = false} = {}) {
  if (!router.canOpen(parseRoute(hash))) return;
  if (replace || hash === location.hash) history.replaceState(position, "", hash);
  else history.pushState(++position, "", hash);
  showRoute();
}

function followTraversal() {
  // A typed URL has no state yet. It is a new entry, unless it is the current URL.
  const newPosition = history.state ?? (location.hash === shown.hash ? position : position + 1);
  history.replaceState(newPosition, "");
  if (newPosition !== position && !router.canOpen(currentRoute())) return history.go(position - newPosition);
  position = newPosition;
  showRoute();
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
  history.scrollRestoration = "manual";
  history.replaceState(position, "");
  addEventListener("popstate", followTraversal);
  addEventListener("click", followLink);
  showRoute();
}
