// The key list: a folder, the results of a search, or deleted keys.
//
// A folder stays current. The other lists scan many keys, so they run once, and name their time. Opening or saving a
// key does not replace the list, so it keeps its length and its scroll position.

import {$, button, h, paragraph, setChildren, span} from "./dom.js";
import {folderActions} from "./folder.js";
import {formatCount, plural, renderInlineCode} from "./format.js";
import {keepCurrent, refresh} from "./freshness.js";
import {describeHistoryStart, limitNote, UNREADABLE_KEYS_TEXT} from "./messages.js";
import {keepFocus, refreshChildren} from "./patch.js";
import {callApi} from "./request.js";
import {ancestorFolders, currentRoute, keysHref, listOptions, parentFolder, replaceRoute, unhex} from "./route.js";

const ENTRIES_PER_STEP = 100;
// A longer folder is refreshed less often, because it takes more requests.
const INTERVAL_MS_PER_STEP = 500;
let currentList = null,
  scrollTimer = null;

const listHref = route => keysHref(route.folder, "", listOptions(route));
const isInRoute = list => currentRoute().view === "keys" && listHref(currentRoute()) === list.href;

function markOpenKey() {
  const {key} = currentRoute();
  for (const link of $("entries").querySelectorAll("a")) link.ariaCurrent = link.dataset.key === key ? "true" : null;
}

// Updates the list after a write to one key.
export function noteWrite(id, isDeleted) {
  if (currentList.isFolder) return refresh($("entries"));
  const link = [...$("entries").querySelectorAll("a")].find(each => each.dataset.key === id);
  if (link) setChildren(link.nextSibling, isDeleted && "deleted");
}

function entryElement({folder, options}, entry) {
  const parentPath = unhex(parentFolder(folder)),
    isKey = entry.keys == null;
  const name =
    entry.text.length > parentPath.length && entry.text.startsWith(parentPath)
      ? entry.text.slice(parentPath.length)
      : entry.text;
  const href = isKey ? keysHref(folder, entry.id, options) : keysHref(entry.id);
  return h(
    "li",
    {},
    h(
      "a",
      {class: "data", href, "data-key": isKey && entry.id},
      name,
      entry.excerpt && span("faint excerpt", entry.excerpt),
    ),
    span("faint short", entry.revision ? "deleted" : !isKey && plural(entry.keys, "key")),
  );
}

const showStatus = (...content) => refreshChildren($("listed"), content);
const describeTime = list => [
  `, at ${list.startedAt.toLocaleTimeString()}`,
  list.staleness && span("problem", ". They may be out of date, because there was no quorum."),
];

// Reads all listed pages again. The elements change only if the entries have.
async function loadFolder(list, read) {
  const readPage = start_id => read("folder", {prefix_id: list.folder, start_id});
  let page = await readPage("");
  const {entries} = page;
  while (page.next !== null && entries.length < list.length) {
    page = await readPage(page.next);
    entries.push(...page.entries);
  }
  return () => {
    list.view.intervalMs = Math.max(2000, (INTERVAL_MS_PER_STEP * entries.length) / ENTRIES_PER_STEP);
    const [content, actions] = [entries, [page.keys > 0, page.may_import, page.may_delete]].map(JSON.stringify);
    if (content !== list.content)
      refreshChildren(
        list.element,
        entries.map(entry => entryElement(list, entry)),
      );
    if (actions !== list.actions)
      keepFocus($("folder-actions"), () => setChildren($("folder-actions"), folderActions(list.folder, page)));
    Object.assign(list, {content, actions});
    list.more.hidden = page.next === null;
    if (page.keys != null) showStatus(plural(page.keys, "key"));
    else if (entries.length) showStatus(limitNote("You have read permission for:"));
    else showStatus(limitNote("You have no read permission under this prefix."));
    finishLoading(list);
  };
}

// Appends matches until the list is long enough, the folder ends, or the user stops it. A retry continues the scan.
async function search(list) {
  const {signal} = (list.scan = new AbortController()),
    stop = button("Stop", () => list.scan.abort()),
    progress = span("");
  const describeProgress = () => {
    const total = list.next !== null && list.total ? ` of ${formatCount(list.total)}` : "",
      scanned = `${list.next === null ? "" : "the first "}${formatCount(list.scanned)}${total}`;
    return `“${list.options.search}”: ${formatCount(list.element.children.length)} found in ${scanned} keys`;
  };
  list.more.hidden = true;
  setChildren($("listed"), progress, " ", stop);
  try {
    while (list.next !== null && list.element.children.length < list.length) {
      progress.textContent = describeProgress();
      const query = {prefix_id: list.folder, text: list.options.search, in: list.options.in ?? "", start_id: list.next};
      const page = await callApi("search", query, {signal});
      list.element.append(...page.entries.map(entry => entryElement(list, entry)));
      list.next = page.next;
      list.scanned += page.scanned;
      list.total ??= page.total;
      list.staleness ??= page.staleness;
      list.isLimited = page.is_limited;
    }
  } catch (error) {
    if (!signal.aborted) throw error;
  }
  return () => {
    showStatus(describeProgress(), describeTime(list), list.isLimited && limitNote(UNREADABLE_KEYS_TEXT));
    list.more.hidden = list.next === null;
    finishLoading(list);
  };
}

async function loadDeletedKeys(list) {
  const query = {prefix_id: list.folder, text: list.options.search ?? ""};
  const {entries, total, history_start, is_limited} = await callApi("deleted", query);
  return () => {
    setChildren(
      list.element,
      entries.map(entry => entryElement(list, entry)),
    );
    showStatus(
      list.options.search && `“${list.options.search}”: `,
      `${plural(total, "deleted key")} in the history`,
      describeTime(list),
      total > entries.length && `; the latest ${formatCount(entries.length)} are listed`,
      history_start && paragraph("", describeHistoryStart(history_start)),
      is_limited && limitNote(UNREADABLE_KEYS_TEXT),
    );
    finishLoading(list);
  };
}

// ---------------------------------------------------------------- the position, as the index of the first visible row

function finishLoading(list) {
  markOpenKey();
  if (list.hasLoaded) return;
  list.hasLoaded = true;
  if (list.row) scrollToRow(list);
  else list.element.querySelector("[aria-current]")?.scrollIntoView({block: "nearest"});
  if (list.hadFocus && document.activeElement === document.body)
    (list.element.querySelector("a") ?? $("crumbs").firstChild).focus({preventScroll: true});
}

const offsetInList = row => row.getBoundingClientRect().top - $("entries").getBoundingClientRect().top;
function scrollToRow({element, row}) {
  const target = element.children[row] ?? element.lastChild;
  if (target) $("entries").scrollTop += offsetInList(target);
}

function savePosition() {
  if (!currentList?.hasLoaded || !isInRoute(currentList)) return;
  const index = [...currentList.element.children].findIndex(row => offsetInList(row) + row.offsetHeight > 1);
  replaceRoute({row: index > 0 && index});
}
// Browsers limit how often a page may change its URL.
$("entries").onscroll = () => {
  clearTimeout(scrollTimer);
  scrollTimer = setTimeout(savePosition, 200);
};
addEventListener("click", savePosition, {capture: true});

// ---------------------------------------------------------------- opening a list

function showCrumbs(folder, options) {
  const folders = ancestorFolders(folder);
  setChildren(
    $("crumbs"),
    folders.map((each, depth) => [
      h(
        "a",
        {href: keysHref(each, "", options), class: depth ? "data" : null},
        depth ? unhex(each.slice(folders[depth - 1].length)) : "All keys",
      ),
      " ",
    ]),
    span("data", unhex(folder.slice(folders.at(-1).length))),
  );
}

export const reloadList = () =>
  currentList.isFolder ? refresh($("entries")) : openList(currentList.folder, currentList.options, 0);

export function showList(route) {
  if (currentList?.href !== listHref(route)) return openList(route.folder, listOptions(route), route.query.row);
  markOpenKey();
  savePosition();
}

function openList(folder, options, rowText) {
  currentList?.scan?.abort();
  const row = Math.max(0, parseInt(rowText) || 0),
    load = options.deleted ? loadDeletedKeys : options.search ? search : loadFolder;
  const list = (currentList = {
    folder,
    options,
    row,
    href: keysHref(folder, "", options),
    isFolder: load === loadFolder,
    length: row + ENTRIES_PER_STEP,
    hadFocus: $("folder").contains(document.activeElement),
    startedAt: new Date(),
    next: "",
    scanned: 0,
    element: h("ul", {class: "list"}),
  });
  const showMore = async () => {
    const oldLength = list.element.children.length;
    list.length = oldLength + ENTRIES_PER_STEP;
    await refresh($("entries"));
    if ([list.more, document.body].includes(document.activeElement))
      list.element.children[oldLength]?.firstChild.focus();
  };
  list.more = button("More", showMore, {hidden: true});

  $("find-prefix").value = unhex(folder);
  $("find-text").value = options.search ?? "";
  $("find-values").checked = options.in === "values";
  $("find-deleted").checked = Boolean(options.deleted);
  showCrumbs(folder, options);
  showStatus("Loading…");
  setChildren($("folder-actions"));
  setChildren($("entries"), list.element, list.more);
  list.view = keepCurrent($("entries"), read => load(list, read), {
    intervalMs: list.isFolder ? 2000 : Infinity,
    showError: error => showStatus(span("problem", renderInlineCode(error.message))),
  });
}
