// The key list: a folder, the results of a search, or deleted keys.
//
// Opening or saving a key does not rebuild the list, so it keeps its pages and its scroll position. A folder that the user returns to
// is reloaded up to its previous length and position.

import {$, ask, button, fill, h, say} from "./dom.js";
import {count, foldersOf, place, plural, prose, unhex} from "./format.js";

const MATCHES_PER_STEP = 100;
const positions = new Map();
let shown = null;

export function markOpenKey() {
  const {key} = place();
  for (const link of $("entries").querySelectorAll("a")) link.ariaCurrent = link.dataset.key === key ? "true" : null;
}

// Returns whether the list has the key.
export function markDeleted(id, isDeleted) {
  const link = [...$("entries").querySelectorAll("a")].find(each => each.dataset.key === id);
  if (link) fill(link.nextSibling, isDeleted && "deleted");
  return Boolean(link);
}

function entryElement(folder, entry) {
  const parent = unhex(foldersOf(folder).at(-1)), isKey = entry.keys == null;
  const name = entry.text.length > parent.length && entry.text.startsWith(parent) ? entry.text.slice(parent.length) : entry.text;
  return h("li", {},
    h("a", {class: "data", href: isKey ? `#keys/${folder}/${entry.id}` : `#keys/${entry.id}`, "data-key": isKey && entry.id}, name),
    say("faint short", entry.revision ? "deleted" : !isKey && plural(entry.keys, "key")));
}

// For each request that lists keys, the status line after a page has arrived.
const STATUS = {
  folder: (page, listed) => page.keys != null ? plural(page.keys, "key") : listed ? "You have read permission for:" : "You have no read permission under this prefix.",
  search: (page, listed, scanned) => `${count(listed)} found in ${page.next ? "the first " : ""}${plural(scanned, "key")}`,
  deleted: (page, listed) => `${plural(page.total, "deleted key")} in the history` + (page.total > listed ? `; the latest ${count(listed)} are listed` : ""),
};

// Appends pages until the list has `wanted` entries, the source ends, or the user stops it.
async function load(list, wanted) {
  const {signal} = list.request = new AbortController();
  const stop = button("Stop", () => list.request.abort());
  list.more.hidden = true;
  fill($("listed"), list.status, " ", list.source === "search" && stop);
  try {
    while (list.next !== null && list.element.children.length < wanted) {
      const page = await ask(list.source, {prefix_id: list.folder, text: list.text, start_id: list.next}, {signal});
      list.element.append(...page.entries.map(entry => entryElement(list.folder, entry)));
      list.next = page.next ?? null;
      list.scanned += page.scanned ?? 0;
      list.status.textContent = STATUS[list.source](page, list.element.children.length, list.scanned);
    }
  } catch (error) {
    if (!signal.aborted) fill(list.status, say("problem", prose(error.message)));
    else if (!list.scanned) list.status.textContent = "Stopped.";
  }
  stop.remove();
  list.more.hidden = list.next === null;
  markOpenKey();
}

export async function showList(folder, {reload = false} = {}) {
  if (shown?.folder === folder && !reload) return;
  if (shown) {
    shown.request.abort();
    positions.set(shown.name, [shown.element.children.length, $("entries").scrollTop]);
  }
  const text = $("find-text").value, source = $("find-deleted").checked ? "deleted" : text ? "search" : "folder";
  const list = shown = {folder, text, source, name: `${source}/${folder}/${text}`, next: "", scanned: 0, status: say("", "Loading…"), element: h("ul", {class: "list"})};
  const step = source === "search" ? MATCHES_PER_STEP : 1;
  list.more = button("More", async () => {
    const before = list.element.children.length;
    await load(list, before + step);
    list.element.children[before]?.firstChild.focus();
  });
  const folders = foldersOf(folder), hadFocus = $("folder").contains(document.activeElement);
  $("find-prefix").value = unhex(folder);
  fill($("crumbs"),
    folders.map((each, at) => [h("a", {href: `#keys/${each}`, class: at ? "data" : null}, at ? unhex(each.slice(folders[at - 1].length)) : "All keys"), " "]),
    say("data", unhex(folder.slice(folders.at(-1).length))));
  fill($("entries"), list.element, list.more);
  const [length, top] = positions.get(list.name) ?? [0, 0];
  await load(list, Math.max(step, length));
  if (shown !== list) return;
  if (top) $("entries").scrollTop = top;
  else list.element.querySelector("[aria-current]")?.scrollIntoView({block: "nearest"});
  if (hadFocus && document.activeElement === document.body) (list.element.querySelector("a") ?? $("crumbs").firstChild).focus({preventScroll: true});
}
