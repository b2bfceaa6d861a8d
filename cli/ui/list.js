// The key list: a folder, the results of a search, or deleted keys.
//
// Opening or saving a key does not rebuild the list, so it keeps its pages and its scroll position. A folder that the
// user returns to is reloaded up to its previous length and position.

import {$, button, callApi, h, setChildren, span} from "./dom.js";
import {folderActions} from "./folder.js";
import {formatCount, plural, renderInlineCode} from "./format.js";
import {ancestorFolders, currentRoute, keysHref, parentFolder, unhex} from "./route.js";

const MATCHES_PER_STEP = 100;
const savedPositions = new Map();
let currentList = null;

export function markOpenKey() {
  const {key} = currentRoute();
  for (const link of $("entries").querySelectorAll("a")) link.ariaCurrent = link.dataset.key === key ? "true" : null;
}

// Returns whether the list has the key.
export function markDeleted(id, isDeleted) {
  const link = [...$("entries").querySelectorAll("a")].find(each => each.dataset.key === id);
  if (link) setChildren(link.nextSibling, isDeleted && "deleted");
  return Boolean(link);
}

function entryElement(folder, entry) {
  const parentPath = unhex(parentFolder(folder)),
    isKey = entry.keys == null;
  const name =
    entry.text.length > parentPath.length && entry.text.startsWith(parentPath)
      ? entry.text.slice(parentPath.length)
      : entry.text;
  return h(
    "li",
    {},
    h(
      "a",
      {class: "data", href: isKey ? keysHref(folder, entry.id) : keysHref(entry.id), "data-key": isKey && entry.id},
      name,
    ),
    span("faint short", entry.revision ? "deleted" : !isKey && plural(entry.keys, "key")),
  );
}

// For each request that lists keys, the status line after a page has arrived.
const STATUS = {
  folder: (page, listedCount) =>
    page.keys != null
      ? plural(page.keys, "key")
      : listedCount
        ? "You have read permission for:"
        : "You have no read permission under this prefix.",
  search: (page, listedCount, scanned) =>
    `${formatCount(listedCount)} found in ${page.next ? "the first " : ""}${plural(scanned, "key")}`,
  deleted: (page, listedCount) =>
    `${plural(page.total, "deleted key")} in the history` +
    (page.total > listedCount ? `; the latest ${formatCount(listedCount)} are listed` : ""),
};

// Appends pages until the list has `targetLength` entries, the source ends, or the user stops it.
async function loadPages(list, targetLength) {
  const {signal} = (list.request = new AbortController());
  const stop = button("Stop", () => list.request.abort());
  list.more.hidden = true;
  setChildren($("listed"), list.status, " ", list.source === "search" && stop);
  try {
    while (list.next !== null && list.element.children.length < targetLength) {
      const page = await callApi(list.source, {prefix_id: list.folder, text: list.text, start_id: list.next}, {signal});
      if (list.source === "folder" && !list.next) setChildren($("folder-actions"), folderActions(list.folder, page));
      list.element.append(...page.entries.map(entry => entryElement(list.folder, entry)));
      list.next = page.next ?? null;
      list.scanned += page.scanned ?? 0;
      list.status.textContent = STATUS[list.source](page, list.element.children.length, list.scanned);
    }
  } catch (error) {
    if (!signal.aborted) setChildren(list.status, span("problem", renderInlineCode(error.message)));
    else if (!list.scanned) list.status.textContent = "Stopped.";
  }
  stop.remove();
  list.more.hidden = list.next === null;
  markOpenKey();
}

export const reloadList = () => showList(currentList.folder, {reload: true});

export async function showList(folder, {reload = false} = {}) {
  if (currentList?.folder === folder && !reload) return;
  if (currentList) {
    currentList.request.abort();
    savedPositions.set(currentList.name, [currentList.element.children.length, $("entries").scrollTop]);
  }
  const text = $("find-text").value,
    source = $("find-deleted").checked ? "deleted" : text ? "search" : "folder";
  const list = (currentList = {
    folder,
    text,
    source,
    name: `${source}/${folder}/${text}`,
    next: "",
    scanned: 0,
    status: span("", "Loading…"),
    element: h("ul", {class: "list"}),
  });
  const step = source === "search" ? MATCHES_PER_STEP : 1;
  list.more = button("More", async () => {
    const oldLength = list.element.children.length;
    await loadPages(list, oldLength + step);
    list.element.children[oldLength]?.firstChild.focus();
  });
  const folders = ancestorFolders(folder),
    hadFocus = $("folder").contains(document.activeElement);
  $("find-prefix").value = unhex(folder);
  setChildren(
    $("crumbs"),
    folders.map((each, depth) => [
      h(
        "a",
        {href: keysHref(each), class: depth ? "data" : null},
        depth ? unhex(each.slice(folders[depth - 1].length)) : "All keys",
      ),
      " ",
    ]),
    span("data", unhex(folder.slice(folders.at(-1).length))),
  );
  setChildren($("folder-actions"));
  setChildren($("entries"), list.element, list.more);
  const [length, top] = savedPositions.get(list.name) ?? [0, 0];
  await loadPages(list, Math.max(step, length));
  if (currentList !== list) return;
  if (top) $("entries").scrollTop = top;
  else list.element.querySelector("[aria-current]")?.scrollIntoView({block: "nearest"});
  if (hadFocus && document.activeElement === document.body)
    (list.element.querySelector("a") ?? $("crumbs").firstChild).focus({preventScroll: true});
}
