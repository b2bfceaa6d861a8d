// The open key: its value, its history, and the writes to it.
//
// Every write is conditional on the revision that is displayed. Every action that would replace an edited value calls
// `confirmDiscard` first.

import {copyButton} from "./clipboard.js";
import {$, button, callApi, h, paragraph, setChildren, span, switcher} from "./dom.js";
import {valueEditor} from "./editor.js";
import {errorMessage, formatBytes, formatCount, formatDuration, formatTimestamp, plural} from "./format.js";
import {historyView} from "./history.js";
import {markDeleted, showList} from "./list.js";
import {currentRoute, hex, keysHref, leaseLink, parentFolder, unhex} from "./route.js";

// `id` is a key's id, "new" for a key that has no name yet, or "" if no key is open.
let openCard = {id: null};

export const openKeyId = () => openCard.id;
export const hasEdits = () => Boolean(openCard.editor?.hasEdits());
export const confirmDiscard = () => !hasEdits() || confirm(`Discard your unsaved edits to ${openCard.name}?`);

function recordDetails({record, lease}) {
  if (!record) return paragraph("faint", "This key does not exist.");
  return [
    paragraph(
      "faint",
      `${formatBytes(record.value.bytes)} · version ${formatCount(record.version)} · ` +
        `revision ${record.mod_revision} · created ${formatTimestamp(record.created_at_ms)}`,
    ),
    record.lease &&
      paragraph(
        "",
        "Expires with lease ",
        leaseLink(record.lease),
        lease &&
          ` in ${formatDuration(lease.left_ms)} (TTL ${formatDuration(lease.ttl_ms)}) unless the lease is renewed. ` +
            `The lease has ${plural(lease.keys, "key")}.`,
      ),
  ];
}

// Sends a write, and reopens the key if it succeeds. The card is inert until then, because the reopening would drop
// later keystrokes.
async function write(operation, change, outcome) {
  const card = openCard,
    focused = document.activeElement,
    position = operation === "put" && card.editor.position();
  setChildren(outcome);
  $("record").inert = true;
  try {
    if ((await callApi(operation, {}, {change})).is_no_json) {
      return setChildren(
        outcome,
        paragraph(
          "warning",
          "This is not valid JSON, so clients that expect JSON cannot read it. A string needs double quotes. ",
          button("Save it anyway", () => card.save("yes")),
        ),
      );
    }
    const isListed = markDeleted(change.key_id, operation === "delete");
    if (openCard !== card) return;
    const successText = {put: "Saved.", delete: "Deleted.", restore: "Restored."}[operation];
    await showKey(change.key_id, {successText});
    $("record").inert = false;
    if (position && openCard.id === change.key_id) openCard.editor?.moveTo(position);
    if (currentRoute().view !== "keys") return;
    if (card.id === "new") location.replace(keysHref(parentFolder(change.key_id), change.key_id));
    if (!isListed && !card.exists) showList(currentRoute().folder, {reload: true});
  } catch (error) {
    setChildren(outcome, errorMessage(error));
  } finally {
    $("record").inert = false;
    if (document.activeElement === document.body)
      (focused.isConnected ? focused : $("record").querySelector("h2"))?.focus();
  }
}

function newKeyForm() {
  const input = attributes => h("input", {autocapitalize: "off", spellcheck: "false", ...attributes});
  const name = input({value: unhex(currentRoute().folder) || "/"}),
    ttl = input({placeholder: "none, 30s, 5m"});
  return {name, ttl, element: h("div", {class: "new-key"}, h("label", {}, "Key", name), h("label", {}, "TTL", ttl))};
}

function cancelNewKey() {
  if (!confirmDiscard()) return;
  showKey("");
  location.replace(keysHref(currentRoute().folder));
  $("new-key").focus();
}

// A key that is not valid UTF-8 is copied as it is displayed, with escapes.
const keyAsText = key => (hex(unhex(key.id)) === key.id ? unhex(key.id) : key.text);

// `form` has the fields of a new key, and is null for an existing key.
function valuePane(card, {key, record, may_write}, form, outcome) {
  const value = record?.value ?? {text: "", encoding: "text"},
    unsavedLabel = span("warning");
  const editor = (card.editor = valueEditor(value, {
    keyName: key?.text ?? "",
    readonly: !may_write,
    oninput: () => {
      unsavedLabel.textContent = editor.hasEdits() ? "Unsaved edits" : "";
      setChildren(outcome);
    },
  }));
  const target = () => ({key_id: key?.id ?? hex(form.name.value), revision: String(record?.mod_revision ?? 0)});
  card.save = (force = "") => {
    const text = editor.content(),
      ttl = form?.ttl.value ?? "";
    if (!record || text !== value.text)
      return write("put", {...target(), value: text, encoding: value.encoding, ttl, force}, outcome);
    setChildren(
      outcome,
      paragraph(
        "warning",
        "Nothing was saved, because the value is unchanged.",
        editor.hasEdits() && " To change whitespace in JSON, use the Raw view.",
      ),
    );
  };
  const remove = () =>
    confirm(`Delete ${key.text}${hasEdits() ? " and discard your unsaved edits" : ""}?`) &&
    write("delete", target(), outcome);
  const onkeydown = event => {
    if (!may_write || event.key !== "s" || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    card.save();
  };
  if (form) form.element.onkeydown = onkeydown;
  const element = h(
    "div",
    {class: "pane", onkeydown},
    editor.element,
    h(
      "div",
      {class: "bar"},
      may_write
        ? button("Save", () => card.save(), {class: "first"})
        : span("faint", "You have no write permission for this key."),
      may_write && record && button("Delete", remove),
      form && button("Cancel", cancelNewKey),
      unsavedLabel,
      record &&
        h(
          "div",
          {class: "bar end"},
          copyButton("Copy key", () => keyAsText(key)),
          copyButton(value.encoding === "base64" ? "Copy base64" : "Copy value", editor.content),
        ),
    ),
  );
  return {element, formats: h("div", {}, editor.switcher)};
}

function showCard(card, keyInfo, successText) {
  const {key, record} = keyInfo,
    outcome = h("div", {role: "alert"}, successText && paragraph("ok", successText));
  const form = key ? null : newKeyForm();
  Object.assign(card, {name: key?.text ?? "the new key", exists: Boolean(record)});
  const value = valuePane(card, keyInfo, form, outcome),
    historyPane = h("div", {class: "pane", hidden: true});
  const restore = (version, revision) =>
    confirmDiscard() &&
    confirm(`Restore ${key.text} to its value at revision ${version.mod_revision}?`) &&
    write("restore", {key_id: key.id, at: String(version.at), revision: String(revision)}, outcome);
  const selectTab = tab => {
    if (record) setChildren(outcome);
    historyPane.hidden = tab !== "History";
    value.element.hidden = value.formats.hidden = !historyPane.hidden;
    if (historyPane.hidden) return;
    const container = h("div", {class: "pane"}, paragraph("faint", "Loading…"));
    setChildren(historyPane, container);
    historyView(key, keyInfo.may_write ? restore : null)
      .catch(errorMessage)
      .then(view => setChildren(container, view));
  };
  const heading = h("h2", {tabindex: "-1", class: "data"}, key?.text ?? "New key"),
    tabs = key && switcher("Key view", ["Value", "History"], selectTab);
  setChildren(
    $("record"),
    heading,
    form?.element,
    key && recordDetails(keyInfo),
    h(
      "div",
      {class: "bar"},
      tabs,
      value.formats,
      key && button("Reload", () => confirmDiscard() && showKey(key.id), {class: "end"}),
    ),
    outcome,
    value.element,
    historyPane,
  );
  if (key && !record) tabs.lastChild.click();
  if (card.takesFocus) (form?.name ?? heading).focus();
}

// Unsaved edits stay. Saving them fails if the key has changed.
export function reloadUneditedKey() {
  if (openCard.id !== "new" && !hasEdits()) showKey(openCard.id, {takesFocus: false});
}

export async function showKey(id, {successText = "", takesFocus = true} = {}) {
  const card = (openCard = {id, takesFocus});
  $("view-keys").classList.toggle("open", id !== "");
  setChildren($("record"), paragraph("faint", id ? "Loading…" : "Select a key."));
  if (!id) return;
  try {
    const keyInfo = id === "new" ? {may_write: true} : await callApi("key", {key_id: id});
    if (openCard === card) showCard(card, keyInfo, successText);
  } catch (error) {
    if (openCard === card)
      setChildren(
        $("record"),
        h("h2", {class: "data"}, unhex(id)),
        successText && paragraph("ok", successText),
        errorMessage(error),
        h(
          "div",
          {class: "bar"},
          button("Reload", () => showKey(id)),
        ),
      );
  }
}
