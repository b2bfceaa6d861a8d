// The versions of a key, the differences between two of them, and the button that restores one.

import {bytesOf, hexRow} from "./binary.js";
import {align} from "./diff.js";
import {ask, button, fill, h, remark, say} from "./dom.js";
import {count, failure, plural, size} from "./format.js";
import {formatJson, isJson} from "./layout.js";

const CONTEXT_LINES = 3, CONTEXT_CHARACTERS = 120, ROWS_PER_STEP = 500;
const MISSING = {
  limit: "Older versions are not listed.",
  compacted: "Older versions were compacted.",
};
const ABSENT = {text: "", encoding: "text"};

// Both values as lines: hex rows if one is binary, and formatted JSON unless the formatting would hide the only difference.
function linesOf(values) {
  if (values.some(value => value.encoding === "base64")) {
    return values.map(({text, encoding}) => {
      const bytes = encoding === "base64" ? bytesOf(text) : Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte)).join("");
      return Array.from({length: Math.ceil(bytes.length / 16)}, (_, row) => hexRow(bytes, 16 * row, 16).join("  "));
    });
  }
  const raw = values.map(value => value.text), formatted = raw.map(text => isJson(text) ? formatJson(text) : text);
  const texts = formatted[0] === formatted[1] && raw[0] !== raw[1] ? raw : formatted;
  return texts.map(text => text ? text.replaceAll("\r", "␍").split("\n") : []);
}

// Highlights the part of the line that differs from `other`. Long equal parts are elided to keep it visible.
function marked(line, other) {
  if (other === undefined) return line;
  const shortest = Math.min(line.length, other.length), splitsPair = at => /[\udc00-\udfff]/.test(line[at] ?? "");
  let head = 0, tail = 0;
  while (head < shortest && line[head] === other[head]) head++;
  while (tail < shortest - head && line.at(-1 - tail) === other.at(-1 - tail)) tail++;
  const start = head - splitsPair(head), end = line.length - tail + splitsPair(line.length - tail);
  const omitted = length => length > 0 && say("faint", ` … ${plural(length, "character")} … `);
  return [
    omitted(start - CONTEXT_CHARACTERS), line.slice(Math.max(0, start - CONTEXT_CHARACTERS), start), h("mark", {}, line.slice(start, end)),
    line.slice(end, end + CONTEXT_CHARACTERS), omitted(line.length - end - CONTEXT_CHARACTERS)];
}

// The rows of a unified diff. `other` is the line that a changed line replaces or is replaced by.
function diffRows(before, after) {
  const sources = align(before, after), rows = [];
  for (let i = 0, j = 0; i < before.length || j < after.length;) {
    let newEnd = j;
    while (sources[newEnd] < 0) newEnd++;
    const removed = before.slice(i, sources[newEnd] ?? before.length), added = after.slice(j, newEnd);
    removed.forEach((line, at) => rows.push({kind: "removed", old: ++i, line, other: added[at]}));
    added.forEach((line, at) => rows.push({kind: "added", fresh: ++j, line, other: removed[at]}));
    if (j < after.length) rows.push({line: after[j], old: ++i, fresh: ++j});
  }
  return rows;
}

const rowElement = ({kind, old, fresh, line, other}) => h("div", {class: kind},
  say("", old), say("", fresh), say("", {added: "+", removed: "−"}[kind]), say("", marked(line, other)));

// A button that replaces itself with `items`, a limited number at a time.
function folded(items, what, render) {
  const fold = button(`Show ${plural(items.length, what)}`, () => fold.replaceWith(...unfolded(items, what, render)));
  return fold;
}
const unfolded = (items, what, render) =>
  [...items.slice(0, ROWS_PER_STEP).map(render), ...items.length > ROWS_PER_STEP ? [folded(items.slice(ROWS_PER_STEP), what, render)] : []];

function diffView(before, after) {
  const rows = diffRows(...linesOf([before, after])), items = [];
  const [added, removed] = ["added", "removed"].map(kind => rows.filter(row => row.kind === kind).length);
  rows.forEach((row, at) => {
    if (!(added + removed) || rows.slice(Math.max(0, at - CONTEXT_LINES), at + CONTEXT_LINES + 1).some(near => near.kind)) items.push(row);
    else if (Array.isArray(items.at(-1))) items.at(-1).push(row);
    else items.push([row]);
  });
  const render = item => Array.isArray(item) ? folded(item, "unchanged line", rowElement) : rowElement(item);
  return {
    summary: added + removed ? [say("ok", `+${count(added)}`), " ", say("problem", `−${count(removed)}`)] : "No difference",
    element: h("div", {class: "code diff", tabindex: "0", role: "region", "aria-label": "Differences"}, unfolded(items, "more row", render)),
  };
}

// `restore(version, revision)` is null for a user who may not write. `revision` is the newest change in the list, or 0 for a delete.
export async function historyView(key, restore) {
  const {versions, ends} = await ask("history", {key_id: key.id});
  const missing = MISSING[ends];
  if (!versions.length) return remark("faint", missing ?? "The history contains no changes to this key.");
  const valueOf = async version => version?.kind === "put" ? (await ask("version", {key_id: key.id, at: version.at})).value : ABSENT;
  const detail = h("div", {class: "pane"}), newest = versions[0];
  let latestChoice = null;
  const show = async (index, baseIndex = index + 1) => {
    const version = versions[index], choice = latestChoice = {};
    buttons.forEach((each, at) => each.ariaCurrent = at === index ? "true" : null);
    const diff = await Promise.all([versions[baseIndex], version].map(valueOf)).then(values => diffView(...values), error => ({element: failure(error)}));
    if (choice !== latestChoice) return;
    const hadFocus = detail.contains(document.activeElement);
    const base = h("select", {"aria-label": "Compare with", onchange: () => show(index, base.selectedIndex)},
      [...versions, null].map((each, at) => h("option", {selected: at === baseIndex}, each ? `revision ${each.mod_revision}` : "nothing")));
    fill(detail, h("div", {class: "bar"}, h("label", {}, "Compare with ", base), say("short", diff.summary),
      restore && index > 0 && version.kind === "put" && diff.summary &&
        button("Restore this version", () => restore(version, newest.kind === "put" ? newest.mod_revision : 0), {class: "first end"})), diff.element);
    if (hadFocus) base.focus();
  };
  const buttons = versions.map((version, at) => button([
    h("b", {}, `Revision ${version.mod_revision}`),
    version.kind === "put" ? say("faint", `${at ? `version ${count(version.version)}` : "current"} · ${size(version.value.bytes)}`) : say("problem", "deleted"),
    version.kind === "put" && say("data faint", version.value.encoding === "text" ? version.value.text : "binary")], () => show(at)));
  // For a deleted key, the last value matters more than the delete.
  await show(Math.max(0, versions.findIndex(version => version.kind === "put")));
  return h("div", {class: "history"},
    h("ul", {class: "versions", "aria-label": "Versions"}, buttons.map(each => h("li", {}, each)), missing && h("li", {class: "faint"}, missing)), detail);
}
