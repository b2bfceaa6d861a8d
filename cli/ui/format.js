// Display formats for numbers, times, keys and links, and parsing of the URL fragment.

import {$, h, remark, say} from "./dom.js";

export const count = figure => figure.toLocaleString("en", {maximumFractionDigits: figure < 10 ? 1 : 0});
export const plural = (figure, what) => `${count(figure)} ${what}${figure === 1 ? "" : "s"}`;
export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let place = 0;
  for (; bytes >= 1000 && place < 4; place++) bytes /= 1024;
  return `${count(place ? bytes : Math.round(bytes))} ${units[place]}`;
}
export function time(ms) {
  const [unit, step] = ms < 1e3 ? ["ms", 1] : ms < 12e4 ? ["s", 1e3] : ms < 72e5 ? ["min", 6e4] : ms < 1728e5 ? ["h", 36e5] : ["days", 864e5];
  return `${count(ms / step)} ${unit}`;
}
export const moment = ms => ms ? new Date(ms).toLocaleString("sv") : "at an unknown time";
// Renders text between backticks as code.
export const prose = text => text.split("`").map((part, place) => place % 2 ? h("code", {}, part) : part);
export const failure = error => remark("problem", prose(error.message));
export const hex = text => [...new TextEncoder().encode(text)].map(byte => byte.toString(16).padStart(2, "0")).join("");
export const unhex = id => new TextDecoder().decode(Uint8Array.from(id.match(/../g) ?? [], pair => parseInt(pair, 16)));
export const preview = value => [value.encoding === "base64" && say("faint", "base64 "), say("data", value.text), value.is_cut && say("faint", `… (${size(value.bytes)})`)];

// The ids of the folders above a key, from the top. A leading slash is not a separator.
export function foldersOf(id) {
  const found = [""];
  for (let end = 4; end <= id.length; end += 2) if (id.slice(end - 2, end) === "2f") found.push(id.slice(0, end));
  return found;
}
export const keyLink = (key, text = key.text) => h("a", {class: "data", href: `#keys/${foldersOf(key.id).at(-1)}/${key.id}`}, text);

// Parses #view/folder/key. Folder and key are hex-encoded, so the back button and bookmarks work for any key.
export function place() {
  const [view, folder = "", key = ""] = location.hash.slice(1).split("/");
  return {view: $(`view-${view}`) ? view : "cluster", folder, key};
}
