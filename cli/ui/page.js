// The entry point: routing between the views, and periodic refresh.
//
//   dom.js, format.js        elements, requests, and display formats
//   cluster.js, activity.js  all views except Keys
//   list.js, record.js       the key list and the open key
//   editor.js, binary.js     the value of the open key
//   history.js               its versions and their differences
//   layout.js, diff.js       text algorithms, which do not touch the document

import {follow, lookAtLoad, lookAtLocks, stopFollowing} from "./activity.js";
import {lookAtCluster, lookAtMe, redrawCluster} from "./cluster.js";
import {$} from "./dom.js";
import {hex, place, unhex} from "./format.js";
import {markOpenKey, showList} from "./list.js";
import {hasEdits, mayDiscard, openKey, showKey} from "./record.js";

const AGAIN_MS = 2000;
const keysLink = document.querySelector("nav a[href='#keys']");

// Other views only hide the key browser, so its edits and scroll positions survive a visit to them.
function routeKeys(folder, key) {
  if (key !== openKey() && !mayDiscard()) {
    history.replaceState(null, "", keysLink.hash);
    return;
  }
  keysLink.hash = location.hash;
  $("back").hash = `keys/${folder}`;
  showList(folder);
  if (key !== openKey()) showKey(key);
  markOpenKey();
}

function route() {
  const {view, folder, key} = place();
  for (const link of document.querySelectorAll("nav a")) {
    const name = link.hash.slice(1).split("/")[0];
    link.ariaCurrent = name === view ? "page" : null;
    $(`view-${name}`).hidden = name !== view;
  }
  document.body.classList.toggle("keys", view === "keys");
  stopFollowing();
  if (view === "keys") routeKeys(folder, key);
  if (view === "changes") {
    $("follow-prefix").value = unhex(folder);
    follow(folder);
  }
  redrawCluster();
  lookAtView();
}

const lookAtView = async () => ({load: lookAtLoad, locks: lookAtLocks})[place().view]?.();

// A hidden tab puts no load on the nodes.
async function again(look) {
  try {
    if (!document.hidden) await look();
  } finally {
    setTimeout(again, AGAIN_MS, look);
  }
}

function goTo(hash) {
  if (location.hash !== hash) history.pushState(null, "", hash);
  route();
}

$("find").onsubmit = event => {
  event.preventDefault();
  const {folder, key} = place(), typed = $("find-prefix").value;
  // A prefix that is not valid UTF-8 cannot be typed, so an unchanged field keeps its bytes.
  const prefix = typed === unhex(folder) ? folder : hex(typed);
  showList(prefix, {reload: true});
  goTo(`#keys/${prefix}/${key}`);
};
$("find-deleted").onchange = () => $("find").requestSubmit();
$("find-text").oninput = () => $("find-text").value || $("find").requestSubmit();
$("new-key").onclick = () => goTo(`#keys/${place().folder}/new`);
$("follow").onsubmit = event => {
  event.preventDefault();
  goTo(`#changes/${hex($("follow-prefix").value)}`);
};
$("sort").onchange = lookAtLoad;
addEventListener("hashchange", route);
addEventListener("resize", redrawCluster);
addEventListener("beforeunload", event => hasEdits() && event.preventDefault());
route();
again(lookAtCluster);
again(lookAtMe);
setTimeout(again, AGAIN_MS, lookAtView);
