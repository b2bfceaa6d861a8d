// The entry point: routing between the views, and periodic refresh.
//
//   dom.js, format.js, clipboard.js     elements, requests, display formats, and the copy button
//   route.js                            links
//   cluster.js, activity.js, leases.js  all views except Keys
//   list.js, folder.js, record.js       the key list, the actions on its folder, and the open key
//   editor.js, binary.js                the value of the open key
//   history.js                          its versions and their differences
//   layout.js, diff.js, yaml.js         text algorithms, which do not touch the document

import {refreshLoad, refreshLocks, stopWatching, watchChanges} from "./activity.js";
import {redrawCluster, refreshCluster, refreshUser} from "./cluster.js";
import {$} from "./dom.js";
import {showLeases} from "./leases.js";
import {markOpenKey, reloadList, showList} from "./list.js";
import {confirmDiscard, hasEdits, openKeyId, reloadUneditedKey, showKey} from "./record.js";
import {currentRoute, hex, keysHref, leaseHref, parseRoute, unhex, viewHref} from "./route.js";

const REFRESH_MS = 2000;
const keysLink = document.querySelector("nav a[href='#keys']");

// Other views only hide the key browser, so its edits and scroll positions survive a visit to them.
function routeKeys(folder, key) {
  if (key !== openKeyId() && !confirmDiscard()) {
    history.replaceState(null, "", keysLink.hash);
    return;
  }
  keysLink.hash = location.hash;
  $("back").hash = keysHref(folder);
  showList(folder);
  if (key !== openKeyId()) showKey(key);
  markOpenKey();
}

function route() {
  const {view, folder, key, query} = currentRoute();
  for (const link of document.querySelectorAll("nav a")) {
    const name = parseRoute(link.hash).view;
    link.ariaCurrent = name === view ? "page" : null;
    $(`view-${name}`).hidden = name !== view;
  }
  document.body.classList.toggle("keys", view === "keys");
  stopWatching();
  if (view === "keys") routeKeys(folder, key);
  if (view === "leases") showLeases(query);
  if (view === "changes") {
    $("follow-prefix").value = unhex(folder);
    watchChanges(folder);
  }
  redrawCluster();
  refreshView();
}

const refreshView = async () => ({load: refreshLoad, locks: refreshLocks})[currentRoute().view]?.();

// A hidden tab puts no load on the nodes.
async function poll(refresh) {
  try {
    if (!document.hidden) await refresh();
  } finally {
    setTimeout(poll, REFRESH_MS, refresh);
  }
}

function goTo(hash) {
  if (location.hash !== hash) history.pushState(null, "", hash);
  route();
}

$("find").onsubmit = event => {
  event.preventDefault();
  const {folder, key} = currentRoute(),
    enteredPrefix = $("find-prefix").value;
  // A prefix that is not valid UTF-8 cannot be typed, so an unchanged field keeps its bytes.
  const prefix = enteredPrefix === unhex(folder) ? folder : hex(enteredPrefix);
  showList(prefix, {reload: true});
  goTo(keysHref(prefix, key));
};
$("find-deleted").onchange = () => $("find").requestSubmit();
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
$("sort").onchange = refreshLoad;
addEventListener("hashchange", route);
addEventListener("keyschange", () => {
  reloadList();
  reloadUneditedKey();
});
addEventListener("resize", redrawCluster);
addEventListener("beforeunload", event => hasEdits() && event.preventDefault());
route();
poll(refreshCluster);
poll(refreshUser);
setTimeout(poll, REFRESH_MS, refreshView);
