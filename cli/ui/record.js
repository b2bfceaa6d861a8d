// The open key: its value, its history, and the writes to it.
//
// Every write is conditional on the revision that is displayed. The card follows the key, but never replaces an edited
// value: every action that would do so calls `confirmDiscard` first.

import {copyButton} from "./clipboard.js";
import {$, button, h, paragraph, setChildren, span, switcher} from "./dom.js";
import {valueEditor} from "./editor.js";
import {keepCurrent, refresh, stopUpdates} from "./freshness.js";
import {historyView} from "./history.js";
import {isJson} from "./layout.js";
import {noteWrite} from "./list.js";
import {errorMessage, isOutage} from "./messages.js";
import {goTo} from "./navigation.js";
import {keepFocus, refreshChildren} from "./patch.js";
import {
  askForTtl,
  checkWrite,
  conflictNote,
  describeEnd,
  endNote,
  hasEndedWithLease,
  recordDetails,
  revisionOf,
  SUCCESS_TEXTS,
} from "./record_notes.js";
import {callApi} from "./request.js";
import {currentRoute, hex, keysHref, listOptions, parentFolder, replaceRoute, unhex} from "./route.js";

const WRITE_TIMEOUT_MS = 15000;

// `id` is a key's id, "new" for a key that has no name yet, or "" if no key is open. `info` is the state that a write
// expects. `end` is set if the key has gone while its value stays in the editor.
let openCard = {id: null};

export const openKeyId = () => openCard.id;
export const hasEdits = () => Boolean(openCard.editor?.hasEdits());
export const confirmDiscard = () => !hasEdits() || confirm(`Discard your unsaved edits to ${openCard.name}?`);

// ---------------------------------------------------------------- writes

// Rejects a write that would find another revision. If its response were lost, an earlier write of the same value would
// look like its result. Returns the key's version and create_revision.
const checkRevision = ({key_id, revision}) =>
  callApi("check_revision", {}, {change: {key_id, revision}, timeoutMs: WRITE_TIMEOUT_MS}).catch(error => {
    // The write itself has not been sent.
    throw Object.assign(error, {isUncertain: false});
  });

// Sends a write, and reopens the key if it succeeds. The card is inert until then, because the reopening would drop
// later keystrokes. `value` is what the key has afterwards, or null for a delete.
async function write(operation, change, value) {
  const card = openCard,
    focused = document.activeElement;
  const attempt = {
    operation,
    value,
    id: change.key_id,
    revision: Number(change.revision),
    hasTtl: Boolean(change.ttl),
    editorText: card.editor.content(),
  };
  Object.assign(card, {isWriting: true, unanswered: null});
  setChildren(card.outcome);
  $("record").inert = true;
  try {
    attempt.previous = await checkRevision(change);
    const result = await callApi(operation, {}, {change, timeoutMs: WRITE_TIMEOUT_MS});
    if (result.needs_ttl) {
      const ttl = askForTtl();
      if (ttl) return await write(operation, {...change, ttl}, value);
      return setChildren(card.outcome, paragraph("warning", "Nothing was restored, because the key needs a TTL."));
    }
    if (!result.is_no_json) return await finishWrite(card, attempt, SUCCESS_TEXTS[operation]);
    setChildren(
      card.outcome,
      paragraph(
        "warning hint",
        "This is not valid JSON, so clients that expect JSON cannot read it. A string needs double quotes. ",
        button("Save it anyway", () => card.save("yes")),
      ),
    );
  } catch (error) {
    Object.assign(card, {unanswered: error.isUncertain && attempt, needsHistory: true});
    setChildren(
      card.outcome,
      error.isUncertain ? paragraph("warning", "The response was lost. Checking the key…") : errorMessage(error),
      !error.isUncertain && isOutage(error) && paragraph("warning", "Nothing was written."),
    );
    if (openCard === card && card.id === "new" && error.isUncertain) follow(card, attempt.id);
    else refresh($("record"));
  } finally {
    card.isWriting = $("record").inert = false;
    if (document.activeElement === document.body)
      (focused.isConnected ? focused : $("record").querySelector("h2"))?.focus();
  }
}

async function finishWrite(card, {operation, id, editorText}, successText) {
  noteWrite(id, operation === "delete");
  if (openCard !== card) return;
  const {editor, format, value} = card,
    position = operation === "put" && editor.position(),
    isRouted = currentRoute().view === "keys";
  // The user may have typed on while the page was checking a lost response.
  const draft = editor.hasEdits() && editor.content() !== editorText && {...value, text: editor.content()};
  if (isRouted) replaceRoute({tab: null, revision: null});
  await showKey(id, {successText, format, draft});
  $("record").inert = false;
  if (openCard.id !== id) return;
  if (position) openCard.editor?.moveTo(position, true);
  if (isRouted && card.id === "new") goTo(newKeyHref(id), {replace: true});
}

// A search stays in the list. Otherwise the list shows the folder of the new key.
function newKeyHref(id) {
  const route = currentRoute(),
    {search, deleted} = route.query;
  return keysHref(search || deleted ? route.folder : parentFolder(id), id, listOptions(route));
}

function save(card, force) {
  const {info, editor, form, value, end} = card,
    text = editor.content(),
    ttl = info.record ? "" : form.ttl.value.trim();
  const warn = message => setChildren(card.outcome, paragraph("warning hint", message));
  if (info.record && text === value.text) return warn("Nothing was saved, because the value is unchanged.");
  if (end?.hadLease && !ttl) {
    form.ttl.focus();
    return warn(`${describeEnd(end.cause)} Enter a new TTL, or none to make it permanent.`);
  }
  if (end && !end.hadLease && !force && !confirm(`${describeEnd(end.cause)} Create it again?`)) return;
  const change = {
    ...writeTarget(card),
    value: text,
    encoding: value.encoding,
    ttl: ttl.toLowerCase() === "none" ? "" : ttl,
    force: end && !isJson(value.text) ? "yes" : force,
  };
  return write("put", change, {text, encoding: value.encoding});
}

const writeTarget = ({info, form}) => ({
  key_id: info.key?.id ?? hex(form.name.value),
  revision: String(revisionOf(info)),
});

// ---------------------------------------------------------------- the card

// The fields that a key needs to be created.
function creationForm({key, record, may_write}) {
  const input = attributes => h("input", {autocapitalize: "off", spellcheck: "false", ...attributes});
  const name = !key && input({value: unhex(currentRoute().folder) || "/"}),
    ttl = input({placeholder: "none, 30s, 5m"});
  const fields = [name && h("label", {}, "Key", name), h("label", {}, "TTL", ttl)];
  return {name, ttl, element: h("div", {class: "new-key", hidden: Boolean(record) || !may_write}, fields)};
}

function cancelNewKey() {
  if (!confirmDiscard()) return;
  showKey("");
  goTo(keysHref(currentRoute().folder, "", listOptions(currentRoute())), {replace: true});
  $("new-key").focus();
}

// A key that is not valid UTF-8 is copied as it is displayed, with escapes.
const keyAsText = key => (hex(unhex(key.id)) === key.id ? unhex(key.id) : key.text);

function valuePane(card) {
  const {key, record, may_write} = card.info,
    unsavedLabel = span("warning");
  const value = (card.value = record?.value ?? {text: "", encoding: "text"});
  const showEdits = () => {
    unsavedLabel.textContent = !editor.hasEdits()
      ? ""
      : editor.isReformatted()
        ? "Unsaved edits. Saving stores this layout; to keep the stored one, edit in Raw."
        : "Unsaved edits";
  };
  const editor = (card.editor = valueEditor(value, {
    initialText: card.draft?.encoding === value.encoding ? card.draft.text : value.text,
    keyName: key?.text ?? "",
    readonly: !may_write,
    view: card.format,
    onview: view => (card.format = view),
    oninput: () => {
      showEdits();
      setChildren(card.outcome);
    },
  }));
  card.draft = null;
  showEdits();
  card.save = (force = "") => save(card, force);
  const remove = () =>
    confirm(`Delete ${key.text}${hasEdits() ? " and discard your unsaved edits" : ""}?`) &&
    write("delete", writeTarget(card), null);
  const onkeydown = event => {
    if (!may_write || event.key !== "s" || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    card.save();
  };
  card.deleteButton = may_write && record && button("Delete", remove);
  return h(
    "div",
    {class: "pane", onkeydown},
    card.form.element,
    editor.element,
    h(
      "div",
      {class: "bar"},
      may_write
        ? button("Save", () => card.save(), {class: "first"})
        : span("faint", "You have no write permission for this key."),
      card.deleteButton,
      !key && button("Cancel", cancelNewKey),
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
}

// Runs `rebuild`, and keeps the focus, and the scroll positions in the history.
function keepFocusAndScroll(card, rebuild) {
  const findScrollers = () => [...card.historyPane.querySelectorAll(".versions, .diff")];
  const offsets = findScrollers().map(({scrollLeft, scrollTop}) => ({left: scrollLeft, top: scrollTop}));
  const hadFocus = $("record").contains(document.activeElement);
  keepFocus($("record"), rebuild);
  findScrollers().forEach((scroller, index) => scroller.scrollTo(offsets[index]));
  if (hadFocus && document.activeElement === document.body) $("record").querySelector("h2").focus();
}

// The previous history stays until the new one has loaded. `needsHistory` makes the next update of the card retry.
async function loadHistory(card) {
  const {key, may_write} = card.info;
  const restore = (version, revision, value) =>
    confirmDiscard() &&
    confirm(`Restore ${key.text} to its value at revision ${version.mod_revision}?`) &&
    write("restore", {key_id: key.id, at: String(version.at), revision: String(revision)}, value);
  card.needsHistory = true;
  if (card.isLoadingHistory) return;
  Object.assign(card, {isLoadingHistory: true, needsHistory: false});
  const view = await historyView(key, may_write ? restore : null).catch(error => {
    card.needsHistory = true;
    return errorMessage(error);
  });
  keepFocusAndScroll(card, () => setChildren(card.historyPane, view));
  card.isLoadingHistory = false;
}

// A key that does not exist opens with its history.
const routedTab = ({key, record}) =>
  ({history: "History", value: "Value"})[key && currentRoute().query.tab] ?? (key && !record ? "History" : "Value");

function showCard(card, info) {
  const {key} = info;
  Object.assign(card, {info, end: null, name: key?.text ?? "the new key", form: creationForm(info)});
  card.details = h("div", {class: "details"}, key && recordDetails(info));
  const valueElement = valuePane(card),
    formats = h("div", {}, card.editor.switcher);
  const showTab = tab => {
    card.tab = tab;
    card.historyPane.hidden = tab !== "History";
    valueElement.hidden = formats.hidden = tab === "History";
    if (tab === "History") loadHistory(card);
  };
  const selectTab = tab => {
    if (card.info.record) setChildren(card.outcome);
    replaceRoute({tab: tab.toLowerCase(), revision: null});
    showTab(tab);
  };
  const tab = routedTab(info),
    heading = h("h2", {tabindex: "-1", class: "data"}, key?.text ?? "New key");
  card.tabs = key && switcher("Key view", ["Value", "History"], selectTab, tab);
  setChildren(
    $("record"),
    heading,
    card.details,
    h(
      "div",
      {class: "bar"},
      card.tabs,
      formats,
      key && button("Reload", () => confirmDiscard() && showKey(key.id), {class: "end"}),
    ),
    card.outcome,
    valueElement,
    card.historyPane,
  );
  showTab(tab);
  const takesFocus = card.opener && [card.opener, document.body].includes(document.activeElement);
  card.opener = null;
  if (!takesFocus) return;
  const {name} = card.form;
  (name || heading).focus();
  if (name) name.setSelectionRange(name.value.length, name.value.length);
}

// ---------------------------------------------------------------- following the key

function replaceCard(card, info) {
  const position = card.editor.position();
  keepFocusAndScroll(card, () => {
    showCard(card, info);
    if (position) card.editor.moveTo(position, false);
  });
}

// Keeps the value in the editor, so that the user can create the key again.
function showEnd(card, info, cause) {
  card.end = {cause, hadLease: Boolean(card.info.record.lease)};
  card.info = info;
  card.form.element.hidden = !info.may_write;
  if (card.deleteButton) keepFocusAndScroll(card, () => card.deleteButton.remove());
  card.needsHistory = true;
}

function updateCard(card, info, endCause) {
  if (card.isWriting) return;
  if (!card.info) return showCard(card, info);
  if (card.unanswered && !info.staleness) {
    const note = checkWrite(card.unanswered, info, endCause ?? card.end?.cause),
      successText = `${SUCCESS_TEXTS[card.unanswered.operation]} The response was lost, but the key shows it.`;
    if (!note) return finishWrite(card, card.unanswered, successText);
    refreshChildren(card.outcome, note);
    // The write can no longer be applied, so a later change is not its result.
    if (revisionOf(info) !== card.unanswered.revision) card.unanswered = null;
  }
  if (card.id === "new") return;

  const isEdited = card.editor.hasEdits();
  if (revisionOf(info) !== revisionOf(card.info)) {
    // A success or a hint is about the old state. A failure stays, because on a busy key the user would miss it.
    card.outcome.querySelector(".ok, .hint")?.remove();
    if (!info.record && (isEdited || hasEndedWithLease(endCause))) showEnd(card, info, endCause);
    else if (!isEdited) return replaceCard(card, info);
  }
  const hasConflict = revisionOf(info) !== revisionOf(card.info);
  refreshChildren(card.details, hasConflict ? conflictNote(info) : card.end ? endNote(card.end) : recordDetails(info));
  card.needsHistory ||= hasConflict && card.conflictRevision !== revisionOf(info);
  card.conflictRevision = revisionOf(info);
  if (card.needsHistory && card.tab === "History") loadHistory(card);
}

function follow(card, id) {
  const query = {key_id: id};
  const load = async read => {
    const info = await read("key", query),
      hasEnded = card.info?.record && !info.record;
    if (info.denied_lease) query.denied_lease = info.denied_lease;
    const history = hasEnded && (await callApi("history", {key_id: id}).catch(() => null));
    return () => updateCard(card, info, history?.versions?.[0]?.cause);
  };
  const showError = error =>
    card.info || setChildren($("record"), h("h2", {class: "data"}, unhex(id)), card.outcome, errorMessage(error));
  // A new history would reset the compared version and the position in the differences.
  const findPause = () => document.activeElement.closest(".history select, .diff") && "the comparison has the focus";
  return keepCurrent($("record"), load, {showError, findPause}).firstLoad;
}

// The user has returned to the open key, by a link or with the Back button.
export function revisitKey() {
  const card = openCard;
  if (card.tabs && card.tab !== routedTab(card.info))
    [...card.tabs.children].find(tab => tab.textContent !== card.tab).click();
  refresh($("record"));
}

export async function showKey(id, {successText = "", format = null, draft = null} = {}) {
  const card = (openCard = {
    id,
    format,
    draft,
    // The card takes the focus from this element, unless the user moves it while the key loads.
    opener: document.activeElement,
    outcome: h("div", {role: "alert"}, successText && paragraph("ok", successText)),
    historyPane: h("div", {class: "pane"}, paragraph("faint", "Loading…")),
  });
  stopUpdates($("record"));
  $("view-keys").classList.toggle("open", id !== "");
  setChildren($("record"), paragraph("faint", id ? "Loading…" : "Select a key."));
  if (id === "new") showCard(card, {may_write: true});
  else if (id) await follow(card, id);
}
