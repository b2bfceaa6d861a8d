// The open key: its value, its history, and the writes to it.
//
// Every write is conditional on the revision that is displayed. Every action that would replace an edited value calls `mayDiscard` first.

import {$, ask, button, fill, h, remark, say, switcher} from "./dom.js";
import {valueEditor} from "./editor.js";
import {count, failure, foldersOf, hex, moment, place, plural, size, time, unhex} from "./format.js";
import {historyView} from "./history.js";
import {markDeleted, showList} from "./list.js";

// `id` is a key's id, "new" for a key that has no name yet, or "" if no key is open.
let open = {id: null};

export const openKey = () => open.id;
export const hasEdits = () => Boolean(open.editor?.hasEdits());
export const mayDiscard = () => !hasEdits() || confirm(`Discard your unsaved edits to ${open.name}?`);

function facts({record, lease}) {
  if (!record) return remark("faint", "This key does not exist.");
  return [
    remark("faint", `${size(record.value.bytes)} · version ${count(record.version)} · revision ${record.mod_revision} · created ${moment(record.created_at_ms)}`),
    record.lease && remark("", "Expires with lease ", say("data", record.lease),
      lease && ` in ${time(lease.left_ms)} (TTL ${time(lease.ttl_ms)}) unless the lease is renewed. The lease has ${plural(lease.keys, "key")}.`)];
}

// Sends a write, and reopens the key if it succeeds. The card is inert until then, because the reopening would drop later keystrokes.
async function write(what, change, outcome) {
  const card = open, focused = document.activeElement, position = what === "put" && card.editor.position();
  fill(outcome);
  $("record").inert = true;
  try {
    if ((await ask(what, {}, {change})).is_no_json) {
      return fill(outcome, remark("warning", "This is not valid JSON, so clients that expect JSON cannot read it. A string needs double quotes. ",
        button("Save it anyway", () => card.save("yes"))));
    }
    const isListed = markDeleted(change.key_id, what === "delete");
    if (open !== card) return;
    await showKey(change.key_id, {put: "Saved.", delete: "Deleted.", restore: "Restored."}[what]);
    $("record").inert = false;
    if (position && open.id === change.key_id) open.editor?.moveTo(position);
    if (place().view !== "keys") return;
    if (card.id === "new") location.replace(`#keys/${foldersOf(change.key_id).at(-1)}/${change.key_id}`);
    if (!isListed && !card.exists) showList(place().folder, {reload: true});
  } catch (error) {
    fill(outcome, failure(error));
  } finally {
    $("record").inert = false;
    if (document.activeElement === document.body) (focused.isConnected ? focused : $("record").querySelector("h2"))?.focus();
  }
}

function valuePane(card, {key, record, may_write}, nameInput, outcome) {
  const value = record?.value ?? {text: "", encoding: "text"}, unsaved = say("warning");
  const editor = card.editor = valueEditor(value, {readonly: !may_write, oninput: () => {
    unsaved.textContent = editor.hasEdits() ? "Unsaved edits" : "";
    fill(outcome);
  }});
  const target = () => ({key_id: key?.id ?? hex(nameInput.value), revision: String(record?.mod_revision ?? 0)});
  card.save = (force = "") => {
    const text = editor.content();
    if (!record || text !== value.text) return write("put", {...target(), value: text, encoding: value.encoding, force}, outcome);
    fill(outcome, remark("warning", "Nothing was saved, because the value is unchanged.", editor.hasEdits() && " To change whitespace in JSON, use the Raw view."));
  };
  const remove = () => confirm(`Delete ${key.text}${hasEdits() ? " and discard your unsaved edits" : ""}?`) && write("delete", target(), outcome);
  const onkeydown = event => {
    if (!may_write || event.key !== "s" || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    card.save();
  };
  const element = h("div", {class: "pane", onkeydown}, editor.element, h("div", {class: "bar"},
    may_write ? button("Save", () => card.save(), {class: "first"}) : say("faint", "You have no write permission for this key."),
    may_write && record && button("Delete", remove), unsaved));
  return {element, formats: h("div", {}, editor.switcher)};
}

function showCard(card, found, done) {
  const {key, record} = found, outcome = h("div", {role: "alert"}, done && remark("ok", done));
  const nameInput = !key && h("input", {"aria-label": "Key", value: unhex(place().folder) || "/", autocapitalize: "off", spellcheck: "false"});
  Object.assign(card, {name: key?.text ?? "the new key", exists: Boolean(record)});
  const value = valuePane(card, found, nameInput, outcome), past = h("div", {class: "pane", hidden: true});
  const restore = (version, revision) => mayDiscard() && confirm(`Restore ${key.text} to its value at revision ${version.mod_revision}?`) &&
    write("restore", {key_id: key.id, at: String(version.at), revision: String(revision)}, outcome);
  const choose = tab => {
    if (record) fill(outcome);
    past.hidden = tab !== "History";
    value.element.hidden = value.formats.hidden = !past.hidden;
    if (past.hidden) return;
    const holder = h("div", {class: "pane"}, remark("faint", "Loading…"));
    fill(past, holder);
    historyView(key, found.may_write ? restore : null).catch(failure).then(view => fill(holder, view));
  };
  const heading = h("h2", {tabindex: "-1", class: "data"}, key?.text ?? "New key"), tabs = key && switcher("Key view", ["Value", "History"], choose);
  fill($("record"), heading, nameInput, key && facts(found),
    h("div", {class: "bar"}, tabs, value.formats, key && button("Reload", () => mayDiscard() && showKey(key.id), {class: "end"})),
    outcome, value.element, past);
  if (key && !record) tabs.lastChild.click();
  (nameInput || heading).focus();
}

export async function showKey(id, done = "") {
  const card = open = {id};
  $("view-keys").classList.toggle("open", id !== "");
  fill($("record"), remark("faint", id ? "Loading…" : "Select a key."));
  if (!id) return;
  try {
    const found = id === "new" ? {may_write: true} : await ask("key", {key_id: id});
    if (open === card) showCard(card, found, done);
  } catch (error) {
    if (open === card) fill($("record"), h("h2", {class: "data"}, unhex(id)), done && remark("ok", done), failure(error), h("div", {class: "bar"}, button("Reload", () => showKey(id))));
  }
}
