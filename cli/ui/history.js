// The versions of a key, the differences between two of them, and the button that restores one.

import {hexRow, valueBytes} from "./binary.js";
import {align} from "./diff.js";
import {button, h, paragraph, setChildren, span} from "./dom.js";
import {formatBytes, formatCount, formatTimestamp, plural, renderAuthor} from "./format.js";
import {formatJson, isJson} from "./layout.js";
import {describeHistoryStart, errorMessage, limitNote} from "./messages.js";
import {keepFocus} from "./patch.js";
import {callApi} from "./request.js";
import {currentRoute, replaceRoute} from "./route.js";

const CONTEXT_LINES = 3,
  CONTEXT_CHARACTERS = 120,
  ROWS_PER_STEP = 500;
const DELETE_LABELS = {expiry: "lease expired", revocation: "lease revoked"};
const EMPTY_VALUE = {text: "", encoding: "text"};

// Both values as lines: hex rows if one is binary, and formatted JSON unless the formatting would hide the only
// difference.
function toLines(values) {
  if (values.some(value => value.encoding === "base64")) {
    return values.map(valueBytes).map(bytes => {
      return Array.from({length: Math.ceil(bytes.length / 16)}, (_, row) => hexRow(bytes, 16 * row, 16).join("  "));
    });
  }
  const raw = values.map(value => value.text),
    formatted = raw.map(text => (isJson(text) ? formatJson(text) : text));
  const texts = formatted[0] === formatted[1] && raw[0] !== raw[1] ? raw : formatted;
  return texts.map(text => (text ? text.replaceAll("\r", "␍").split("\n") : []));
}

// Highlights the part of the line that differs from `counterpart`. Long equal parts are elided to keep it visible.
function highlightChange(line, counterpart) {
  if (counterpart === undefined) return line;
  const minLength = Math.min(line.length, counterpart.length),
    splitsPair = position => /[\udc00-\udfff]/.test(line[position] ?? "");
  let head = 0,
    tail = 0;
  while (head < minLength && line[head] === counterpart[head]) head++;
  while (tail < minLength - head && line.at(-1 - tail) === counterpart.at(-1 - tail)) tail++;
  const start = head - splitsPair(head),
    end = line.length - tail + splitsPair(line.length - tail);
  const omitted = length => length > 0 && span("faint", ` … ${plural(length, "character")} … `);
  return [
    omitted(start - CONTEXT_CHARACTERS),
    line.slice(Math.max(0, start - CONTEXT_CHARACTERS), start),
    h("mark", {}, line.slice(start, end)),
    line.slice(end, end + CONTEXT_CHARACTERS),
    omitted(line.length - end - CONTEXT_CHARACTERS),
  ];
}

// The rows of a unified diff. `counterpart` is the line that a changed line replaces or is replaced by.
function diffRows(before, after) {
  const sources = align(before, after),
    rows = [];
  for (let i = 0, j = 0; i < before.length || j < after.length;) {
    let newEnd = j;
    while (sources[newEnd] < 0) newEnd++;
    const removed = before.slice(i, sources[newEnd] ?? before.length),
      added = after.slice(j, newEnd);
    removed.forEach((line, position) =>
      rows.push({kind: "removed", oldNumber: ++i, line, counterpart: added[position]}),
    );
    added.forEach((line, position) => rows.push({kind: "added", newNumber: ++j, line, counterpart: removed[position]}));
    if (j < after.length) rows.push({line: after[j], oldNumber: ++i, newNumber: ++j});
  }
  return rows;
}

const rowElement = ({kind, oldNumber, newNumber, line, counterpart}) =>
  h(
    "div",
    {class: kind},
    span("", oldNumber),
    span("", newNumber),
    span("", {added: "+", removed: "−"}[kind]),
    span("", highlightChange(line, counterpart)),
  );

// A button that replaces itself with `items`, a limited number at a time.
function showMoreButton(items, noun, render) {
  const expander = button(`Show ${plural(items.length, noun)}`, () =>
    expander.replaceWith(...renderBatch(items, noun, render)),
  );
  return expander;
}
const renderBatch = (items, noun, render) => [
  ...items.slice(0, ROWS_PER_STEP).map(render),
  ...(items.length > ROWS_PER_STEP ? [showMoreButton(items.slice(ROWS_PER_STEP), noun, render)] : []),
];

function diffView(before, after) {
  const rows = diffRows(...toLines([before, after])),
    items = [];
  const [added, removed] = ["added", "removed"].map(kind => rows.filter(row => row.kind === kind).length);
  rows.forEach((row, position) => {
    if (
      !(added + removed) ||
      rows.slice(Math.max(0, position - CONTEXT_LINES), position + CONTEXT_LINES + 1).some(neighbour => neighbour.kind)
    )
      items.push(row);
    else if (Array.isArray(items.at(-1))) items.at(-1).push(row);
    else items.push([row]);
  });
  const render = item => (Array.isArray(item) ? showMoreButton(item, "unchanged line", rowElement) : rowElement(item));
  return {
    summary:
      added + removed
        ? [span("ok", `+${formatCount(added)}`), " ", span("problem", `−${formatCount(removed)}`)]
        : "No difference",
    element: h(
      "div",
      {class: "code diff", tabindex: "0", role: "region", "aria-label": "Differences"},
      renderBatch(items, "more row", render),
    ),
  };
}

// `restore(version, revision, value)` is null for a user who may not write. `revision` is the newest change in the
// list, or 0 for a delete.
export async function historyView(key, restore) {
  const {versions, is_cut, history_start} = await callApi("history", {key_id: key.id});
  const truncationNote = is_cut ? "Older versions are not listed." : describeHistoryStart(history_start);
  if (!versions.length) return paragraph("faint", "The history contains no changes to this key. ", truncationNote);
  const fetchValue = async version =>
    version?.kind === "put" ? (await callApi("version", {key_id: key.id, at: version.at})).value : EMPTY_VALUE;
  const detail = h("div", {class: "pane"}),
    currentRevision = versions[0].kind === "put" ? versions[0].mod_revision : 0;
  let latestChoice = null;
  const show = async (index, baseIndex = index + 1) => {
    const version = versions[index],
      author = version.cause ? renderAuthor(version) : [],
      isAuthorHidden = version.cause === "request" && version.user === null,
      choice = (latestChoice = {});
    // The next change of the key must not move the selection.
    if (currentRoute().key === key.id && currentRoute().query.tab !== "value")
      replaceRoute({tab: "history", revision: version.mod_revision});
    buttons.forEach((each, position) => (each.ariaCurrent = position === index ? "true" : null));
    const diff = await Promise.all([versions[baseIndex], version].map(fetchValue)).then(
      values => ({...diffView(...values), value: values[1]}),
      error => ({element: errorMessage(error)}),
    );
    if (choice !== latestChoice) return;
    const base = h(
      "select",
      {"aria-label": "Compare with", onchange: () => show(index, base.selectedIndex)},
      [...versions, null].map((each, position) =>
        h("option", {selected: position === baseIndex}, each ? `revision ${each.mod_revision}` : "nothing"),
      ),
    );
    const content = [
      h(
        "div",
        {class: "bar"},
        h("label", {}, "Compare with ", base),
        span("short", diff.summary),
        restore &&
          index > 0 &&
          version.kind === "put" &&
          diff.summary &&
          button("Restore this version", () => restore(version, currentRevision, diff.value), {class: "first end"}),
      ),
      paragraph(
        "author",
        `${version.kind === "put" ? "Written" : "Deleted"} ${formatTimestamp(version.time_ms)}`,
        author.length > 0 && !isAuthorHidden && [" by ", author],
      ),
      isAuthorHidden && limitNote("Only admins can view who made a change."),
      diff.element,
    ];
    keepFocus(detail, () => setChildren(detail, content));
  };
  const buttons = versions.map((version, position) =>
    button(
      [
        h("b", {}, `Revision ${version.mod_revision}`),
        version.kind === "put"
          ? span(
              "faint",
              (position ? `version ${formatCount(version.version)}` : "current") +
                ` · ${formatBytes(version.value.bytes)}`,
            )
          : span("problem", DELETE_LABELS[version.cause] ?? "deleted"),
        version.time_ms > 0 && span("faint", formatTimestamp(version.time_ms)),
        version.kind === "put" && span("data faint", version.value.encoding === "text" ? version.value.text : "binary"),
      ],
      () => show(position),
    ),
  );
  // For a deleted key, the last value matters more than the delete.
  const chosenVersion =
    versions.find(version => String(version.mod_revision) === currentRoute().query.revision) ??
    versions.find(version => version.kind === "put");
  await show(Math.max(0, versions.indexOf(chosenVersion)));
  return h(
    "div",
    {class: "history"},
    h(
      "ul",
      {class: "versions", "aria-label": "Versions"},
      buttons.map(each => h("li", {}, each)),
      truncationNote && h("li", {class: "faint"}, truncationNote),
    ),
    detail,
  );
}
