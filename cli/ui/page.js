// The entry point: routing between the views, and their forms.
//
//   dom.js, patch.js, clipboard.js      elements, their updates, and the copy button
//   format.js, messages.js              display formats; errors, and notes on what a view cannot show
//   request.js, freshness.js            requests, and whether a view is current
//   route.js, navigation.js             the state of a view, in the URL; the browser's history
//   header.js                           the state of the cluster, above all views
//   cluster.js, activity.js, changes.js, leases.js    all views except Keys
//   list.js, folder.js                  the key list, and the actions on its folder
//   record.js, record_notes.js          the open key, and what has happened to it
//   editor.js, binary.js                its value
//   history.js                          its versions and their differences
//   layout.js, diff.js, yaml.js         text algorithms, which do not touch the document

import {showLoad, showLocks} from "./activity.js";
import {showChanges} from "./changes.js";
import {redrawCluster} from "./cluster.js";
import {$} from "./dom.js";
import {offerSavedUndos} from "./folder.js";
import {refresh, updateViews} from "./freshness.js";
import {followCluster} from "./header.js";
import {showLeases} from "./leases.js";
import {reloadList, showList} from "./list.js";
import {goTo, startNavigation} from "./navigation.js";
import {confirmDiscard, hasEdits, openKeyId, revisitKey, showKey} from "./record.js";
import {currentRoute, hex, keysHref, leaseHref, listOptions, parseRoute, unhex, viewHref} from "./route.js";

// The URL for which each view has loaded its content. A hidden view keeps its content.
const openedHashes = new Map();

function showKeys(target) {
  $("back").hash = keysHref(target.folder, "", listOptions(target));
  showList(target);
  if (target.key === openKeyId()) revisitKey();
  else showKey(target.key);
}

// Each returns its view from `keepCurrent`.
const OPENERS = {
  load: ({query}) => showLoad(query.sort),
  changes: ({folder}) => showChanges(folder),
  leases: ({query}) => showLeases(query),
  locks: showLocks,
};

// Returns a promise if the content has yet to load.
function showView(target) {
  const {view} = target;
  if (view === "cluster") return redrawCluster();
  if (view === "keys") return showKeys(target);
  if (openedHashes.get(view) === location.hash) return;
  openedHashes.set(view, location.hash);
  return OPENERS[view](target).firstLoad;
}

function route(target) {
  for (const link of document.querySelectorAll("nav a")) {
    const name = parseRoute(link.hash).view;
    link.ariaCurrent = name === target.view ? "page" : null;
    // A tab leads back to where the user has left its view.
    if (name === target.view) link.hash = location.hash || name;
    $(`view-${name}`).hidden = name !== target.view;
  }
  document.body.classList.toggle("keys", target.view === "keys");
  const loading = showView(target);
  updateViews();
  return loading;
}

const canOpen = ({view, key}) => view !== "keys" || key === openKeyId() || confirmDiscard();

// An unchanged field keeps its bytes, because a prefix that is not valid UTF-8 cannot be typed.
function enteredPrefix(input) {
  const {folder} = currentRoute();
  return input.value === unhex(folder) ? folder : hex(input.value.trim());
}

$("find").onsubmit = event => {
  event.preventDefault();
  const current = currentRoute(),
    prefix = enteredPrefix($("find-prefix")),
    deleted = $("find-deleted").checked;
  const options = {search: $("find-text").value.trim(), in: $("find-values").checked && !deleted && "values", deleted};
  if (keysHref(prefix, "", options) === keysHref(current.folder, "", listOptions(current))) return reloadList();
  goTo(keysHref(prefix, current.key, {...options, tab: current.query.tab}));
};
$("find-deleted").onchange = () => $("find").requestSubmit();
$("find-values").onchange = () => {
  // Deleted keys have no values.
  $("find-deleted").checked = false;
  $("find").requestSubmit();
};
$("find-text").oninput = () => $("find-text").value || $("find").requestSubmit();
$("new-key").onclick = () => goTo(keysHref(currentRoute().folder, "new", listOptions(currentRoute())));
$("follow").onsubmit = event => {
  event.preventDefault();
  goTo(viewHref("changes", enteredPrefix($("follow-prefix"))));
};
$("find-lease").onsubmit = event => {
  event.preventDefault();
  const id = $("lease-id").value.trim();
  goTo(id ? leaseHref(id) : "#leases");
  refresh($("leases"));
};
$("sort").onchange = () => goTo(viewHref("load", "", "", {sort: $("sort").value}));
addEventListener("keyschange", () => {
  reloadList();
  refresh($("record"));
});
addEventListener("resize", redrawCluster);
addEventListener("beforeunload", event => hasEdits() && event.preventDefault());
followCluster();
startNavigation(canOpen, route);
offerSavedUndos();
