// The URL fragment, which names the view, the open folder and the open key.
//
//   #keys?key=/config/limits             a key, with its parent folder in the list
//   #keys?prefix=/config/                a folder
//   #keys?prefix=/&key=/config/limits    a key, with another folder in the list
//   #keys?prefix=/config/&new            the form for a new key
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
export function viewHref(view, folder = "", key = "") {
  const impliedFolder = key === "new" ? "" : parentFolder(key);
  const query = [
    folder !== impliedFolder && `prefix=${idToUrlText(folder)}`,
    key === "new" ? key : key && `key=${idToUrlText(key)}`,
  ].filter(Boolean);
  return `#${view}${query.length ? "?" : ""}${query.join("&")}`;
}
export const keysHref = (folder, key) => viewHref("keys", folder, key);
export const keyLink = (key, text = key.text) =>
  h("a", {class: "data", href: keysHref(parentFolder(key.id), key.id)}, text);
export const leaseHref = id => `#leases?lease=${encodeURIComponent(id)}`;
export const leaseLink = id => h("a", {class: "data", href: leaseHref(id)}, id);

export function parseRoute(hash) {
  const [, name, rest] = /^#?([^?]*)\??(.*)$/s.exec(hash),
    view = $(`view-${name}`) ? name : "cluster";
  const query = Object.fromEntries(rest.split("&").map(field => /^([^=]*)=?(.*)$/s.exec(field).slice(1))),
    key = urlTextToId(query.key ?? "");
  const folder = "prefix" in query ? urlTextToId(query.prefix) : parentFolder(key);
  return {view, folder, key: "new" in query ? "new" : key, query};
}
export const currentRoute = () => parseRoute(location.hash);
