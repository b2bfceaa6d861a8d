// The URL fragment, which says what a view shows, so that a link, a reload and the Back button restore it.
//
//   #keys?key=/config/limits             a key, with its parent folder in the list
//   #keys?prefix=/config/                a folder
//   #keys?prefix=/&key=/config/limits    a key, with another folder in the list
//   #keys?prefix=/config/&new            the form for a new key
//
// The other fields are options, and hold text:
//
//   search, in, deleted    which keys are listed
//   row                    the first visible row of the list
//   tab, revision          the tab of the open key, and the version in its history
//   sort; lease, start     the order of Load; the page of Leases
//
// The scripts identify a key by its id, the hexadecimal digits of its bytes. A link has the same bytes percent-encoded,
// so it works for any key.

import {$, h} from "./dom.js";

export const hex = text => [...new TextEncoder().encode(text)].map(byte => byte.toString(16).padStart(2, "0")).join("");
export const unhex = id =>
  new TextDecoder("utf-8", {ignoreBOM: true}).decode(
    Uint8Array.from(id.match(/../g) ?? [], pair => parseInt(pair, 16)),
  );

const idToUrlText = id =>
  id.replace(/../g, pair => {
    const character = String.fromCharCode(parseInt(pair, 16));
    return /[\w/.~:@,=-]/.test(character) ? character : `%${pair.toUpperCase()}`;
  });
const urlTextToId = text =>
  text.replace(/%([\da-f]{2})|[^]/giu, (character, pair) => pair?.toLowerCase() ?? hex(character));

// The ids of the folders above a key, from the top. A leading slash is not a separator.
export function ancestorFolders(id) {
  const folders = [""];
  for (let end = 4; end <= id.length; end += 2) if (id.slice(end - 2, end) === "2f") folders.push(id.slice(0, end));
  return folders;
}
export const parentFolder = id => ancestorFolders(id).at(-1);

// `key` is a key's id, "new" for a key that has no name yet, or "" if no key is open.
export function viewHref(view, folder = "", key = "", options = {}) {
  const impliedFolder = key === "new" ? "" : parentFolder(key);
  const query = [
    folder !== impliedFolder && `prefix=${idToUrlText(folder)}`,
    key === "new" ? key : key && `key=${idToUrlText(key)}`,
    ...Object.entries(options).map(([name, value]) => value && `${name}=${idToUrlText(hex(String(value)))}`),
  ].filter(Boolean);
  return `#${view}${query.length ? "?" : ""}${query.join("&")}`;
}
export const keysHref = (folder, key, options) => viewHref("keys", folder, key, options);
export const keyLink = (key, text = key.text) =>
  h("a", {class: "data", href: keysHref(parentFolder(key.id), key.id)}, text);
export const leaseHref = id => viewHref("leases", "", "", {lease: id});
export const leaseLink = id => h("a", {class: "data", href: leaseHref(id)}, id);

export function parseRoute(hash) {
  const [, name, rest] = /^#?([^?]*)\??(.*)$/s.exec(hash),
    view = $(`view-${name}`) ? name : "cluster";
  const fields = rest.split("&").map(field => /^([^=]*)=?(.*)$/s.exec(field).slice(1)),
    {prefix, key = "", new: isNew, ...options} = Object.fromEntries(fields.map(([n, text]) => [n, urlTextToId(text)]));
  const query = Object.fromEntries(Object.entries(options).map(([option, id]) => [option, unhex(id)]));
  return {view, folder: prefix ?? parentFolder(key), key: isNew === undefined ? key : "new", query};
}
export const currentRoute = () => parseRoute(location.hash);
export const listOptions = ({query}) => ({search: query.search, in: query.in, deleted: query.deleted});

// Changes options of the current view, without a new entry in the browser's history.
export function replaceRoute(options) {
  const {view, folder, key, query} = currentRoute(),
    hash = viewHref(view, folder, key, {...query, ...options});
  if (hash !== location.hash) history.replaceState(history.state, "", hash);
  document.querySelector("nav [aria-current]").hash = hash;
}
