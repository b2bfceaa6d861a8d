// The entry point: routing between the views, and their forms.
//
//   dom.js, format.js, clipboard.js     elements, display formats, and the copy button
//   request.js, freshness.js            requests, and whether a view is current
//   route.js                            the state of a view, in the URL
//   cluster.js, activity.js, changes.js, leases.js    all views except Keys
//   list.js, folder.js                  the key list, and the actions on its folder
//   record.js, record_notes.js          the open key, and what has happened to it
//   editor.js, binary.js                its value
//   history.js                          its versions and their differences
//   layout.js, diff.js, yaml.js         text algorithms, which do not touch the document

import {showLoad, showLocks} from "./activity.js";
import {showChanges} from "./changes.js";
import {followCluster, redrawCluster} from "./cluster.js";
import {$} from "./dom.js";
import {offerSavedUndos} from "./folder.js";
import {refresh, updateViews} from "./freshness.js";
import {showLeases} from "./leases.js";
import {reloadList, showList} from "./list.js";
import {confirmDiscard, hasEdits, openKeyId, revisitKey, showKey} from "./record.js";
import {currentRoute, hex, keysHref, keysLink, leaseHref, listOptions, parseRoute, unhex, viewHref} from "./route.js";

// Other views only hide the key browser, so its edits and scroll positions survive a visit to them.
function showKeys(target) {
  if (target.key !== openKeyId() && !confirmDiscard()) {
    history.replaceState(null, "", keysLink.hash);
    return;
  }
  keysLink.hash = location.hash;
  $("back").hash = keysHref(target.folder, "", listOptions(target));
  showList(target);
  if (target.key === openKeyId()) revisitKey();
  else showKey(target.key);
}

const VIEWS = {
  cluster: redrawCluster,
  load: ({query}) => showLoad(query.sort),
  keys: showKeys,
  changes: ({folder}) => showChanges(folder),
  leases: ({query}) => showLeases(query),
  locks: showLocks,
};

function route() {
  const target = currentRoute();
  for (const link of document.querySelectorAll("nav a")) {
    const name = parseRoute(link.hash).view;
    link.ariaCurrent = name === target.view ? "page" : null;
    $(`view-${name}`).hidden = name !== target.view;
  }
  document.body.classList.toggle("keys", target.view === "keys");
  VIEWS[target.view](target);
  updateViews();
}

function goTo(hash) {
  if (location.hash !== hash) history.pushState(null, "", hash);
  route();
}

$("find").onsubmit = event => {
  event.preventDefault();
  const current = currentRoute(),
    oldOptions = listOptions(current),
    enteredPrefix = $("find-prefix").value;
  // A prefix that is not valid UTF-8 cannot be typed, so an unchanged field keeps its bytes.
  const prefix = enteredPrefix === unhex(current.folder) ? current.folder : hex(enteredPrefix);
  const deleted = $("find-deleted").checked,
    options = {search: $("find-text").value, in: $("find-values").checked && !deleted && "values", deleted};
  const isUnchanged = keysHref("", "", options) === keysHref("", "", oldOptions);
  if (isUnchanged && prefix === current.folder) return reloadList();
  // A search that is left over would make another folder look empty.
  goTo(keysHref(prefix, current.key, {...(!isUnchanged && options), tab: current.query.tab}));
};
$("find-deleted").onchange = () => $("find").requestSubmit();
$("find-values").onchange = () => {
  // Deleted keys have no values.
  $("find-deleted").checked = false;
  $("find").requestSubmit();
};
$("find-text").oninput = () => $("find-text").value || $("find").requestSubmit();
$("new-key").onclick = () => goTo(keysHref(currentRoute().folder, "new"));
$("follow").onsubmit = event => {
  event.preventDefault();
  goTo(viewHref("changes", hex($("follow-prefix").value)));
};
$("find-lease").onsubmit = event => {
  event.preventDefault();
  const id = $("lease-id").value.trim();
  goTo(id ? leaseHref(id) : "#leases");
};
$("sort").onchange = () => goTo(viewHref("load", "", "", {sort: $("sort").value}));
addEventListener("hashchange", route);
addEventListener("keyschange", () => {
  reloadList();
  refresh($("record"));
});
addEventListener("resize", redrawCluster);
addEventListener("beforeunload", event => hasEdits() && event.preventDefault());
followCluster();
route();
offerSavedUndos();
