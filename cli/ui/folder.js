// The actions on the open folder: export, import, and delete with its undo.
//
// A write first shows its preview in a modal dialog. Its result is a notice above the list, which stays until the user
// dismisses it, so that an undo survives browsing and a reload. If the response to a write is lost, the page checks
// its outcome.

import {$, button, h, paragraph, setChildren, span, table} from "./dom.js";
import {formatBytes, formatCount, plural, preview, renderInlineCode} from "./format.js";
import {errorMessage} from "./messages.js";
import {askForTtl} from "./record_notes.js";
import {callApi} from "./request.js";
import {unhex} from "./route.js";

// The list and the open key reload on this event.
const announceChange = () => dispatchEvent(new Event("keyschange"));

// The deletes whose undo this browser tab still offers. The path has the secret of one run of `danube-raft ui`.
const UNDO_STORAGE_PREFIX = `undo ${location.pathname} `;

function addNotice() {
  const element = h("div", {class: "notice", tabindex: "-1"});
  const showNotice = (kind, content, action) => {
    const takesFocus = !element.isConnected || element.contains(document.activeElement);
    // The result of an undo must appear even if the user has dismissed the notice while waiting.
    if (!element.isConnected) $("notices").prepend(element);
    element.className = `notice ${kind}`;
    setChildren(element, h("div", {}, content), action, button("Dismiss", dismiss));
    if (takesFocus) element.focus();
  };
  const dismiss = () => {
    element.remove();
    showNotice.onDismiss?.();
    $("find-prefix").focus();
  };
  return showNotice;
}

const unlistedNote = ({count, keys}) =>
  count > keys.length && paragraph("faint", `and ${formatCount(count - keys.length)} more`);
const keyList = group => [group.keys.map(key => h("div", {class: "data"}, key.text)), unlistedNote(group)];
const disclosure = (summary, content, open = false) =>
  h("details", {open}, h("summary", {}, summary), h("div", {class: "key-list", tabindex: "0"}, content));
const skippedGroups = (groups, verb) =>
  groups.map(group =>
    disclosure([`${plural(group.count, "key")} ${verb}: `, renderInlineCode(group.reason)], keyList(group)),
  );

// `confirmation` is {label, className, run}, or null if there is nothing to confirm.
function showDialog(title, content, confirmation = null) {
  const dialog = $("dialog"),
    cancel = button(confirmation ? "Cancel" : "Close", () => dialog.close());
  const submit = async () => {
    // A write that was sent cannot be cancelled.
    dialog.oncancel = event => event.preventDefault();
    setChildren(bar, h("span", {role: "status", class: "faint"}, "Writing…"));
    try {
      await confirmation.run();
    } catch (error) {
      showDialog(title, h("div", {role: "alert"}, errorMessage(error)));
    }
    announceChange();
  };
  const bar = h(
    "div",
    {class: "bar"},
    cancel,
    confirmation && button(confirmation.label, submit, {class: confirmation.className}),
  );
  dialog.oncancel = null;
  setChildren(dialog, h("h2", {id: "dialog-title"}, title), h("div", {id: "dialog-text"}, content), bar);
  if (!dialog.open) dialog.showModal();
  cancel.focus();
}

// Shows the dialog while `load` runs. Returns its result, or null after an error or if the user has closed the dialog.
async function loadInDialog(title, load) {
  const placeholder = paragraph("faint", "Loading…"),
    isWanted = () => $("dialog").open && placeholder.isConnected;
  showDialog(title, placeholder);
  try {
    const result = await load();
    return isWanted() ? result : null;
  } catch (error) {
    if (isWanted()) showDialog(title, h("div", {role: "alert"}, errorMessage(error)));
    return null;
  }
}

const interruptionNote = ({interruption, unconfirmed}) =>
  interruption &&
  paragraph(
    "problem",
    `Stopped with ${plural(unconfirmed, "key")} that may not have been written: `,
    renderInlineCode(interruption),
  );
const hasOmissions = ({skipped, missing, possible_counters}) => skipped.length || missing || possible_counters;
const resultKind = result => (result.interruption ? "problem" : hasOmissions(result) ? "warning" : "ok");

// Finds out what a write without a response has done. `check` shows its finding in the notice that it is given.
async function checkLostWrite(subject, error, check) {
  const showNotice = addNotice();
  const run = async () => {
    showNotice("note", paragraph("", "The response to ", subject(), " was lost. Checking…"));
    try {
      await check(showNotice, button("Check again", run));
    } catch (checkError) {
      showNotice(
        "problem",
        [
          paragraph("", "The response to ", subject(), " was lost, and its outcome is still unknown."),
          errorMessage(error.kind === "Uncertain" ? error : checkError),
        ],
        button("Check again", run),
      );
    }
    announceChange();
  };
  $("dialog").close();
  await run();
}

function offerUndo(folder, deletion, confirmedCount, remark = null, showNotice = addNotice()) {
  const {deleted, revision, ttls, undo_command} = deletion,
    storageKey = UNDO_STORAGE_PREFIX + revision,
    change = {prefix_id: folder, revision: String(revision), ttls};
  try {
    if (deleted) sessionStorage.setItem(storageKey, JSON.stringify([folder, deletion, confirmedCount]));
  } catch {
    // Without room in the storage, the notice lasts until a reload. It also shows the command.
  }
  showNotice.onDismiss = () => sessionStorage.removeItem(storageKey);
  const folderName = () => span("data", unhex(folder));
  const requestUndo = () => callApi("undo_delete", {}, {change});
  const undoWithTtl = () => (change.ttl = askForTtl()) && undo();
  const summary = () => paragraph("", `Deleted ${plural(deleted, "key")} in `, folderName(), ".");
  const undo = async () => {
    showNotice("note", paragraph("", `Restoring ${plural(deleted, "key")} in `, folderName(), "…"));
    try {
      // A repeated undo writes only what is missing, and counts the other keys as unchanged.
      const result = await requestUndo().catch(error => (error.isUncertain ? requestUndo() : Promise.reject(error))),
        restored = formatCount(result.created + result.unchanged);
      if (!result.interruption && !result.needs_ttl) sessionStorage.removeItem(storageKey);
      showNotice(
        resultKind(result),
        [
          paragraph("", `Restored ${restored} of ${plural(deleted, "key")} in `, folderName(), "."),
          interruptionNote(result),
          result.interruption &&
            paragraph("", h("b", {}, "Do not compact the history"), ", because Undo needs it for the remaining keys."),
          skippedGroups(result.skipped, "not restored"),
        ],
        result.interruption ? button("Undo", undo) : result.needs_ttl && button("Enter a TTL", undoWithTtl),
      );
    } catch (error) {
      delete change.ttl;
      const doubt = error.isUncertain && paragraph("", "Undo may have restored keys. It is safe to repeat it.");
      showNotice("problem", [summary(), doubt, errorMessage(error)], button("Undo", undo));
    }
    announceChange();
  };
  const shortfall =
    deleted < confirmedCount &&
    paragraph("", `Already deleted, or kept as counters and users: ${plural(confirmedCount - deleted, "key")}.`);
  const ttlHint = Boolean(ttls) && renderInlineCode(" (add `--lease-ttl TIME` for the keys with a TTL)"),
    laterUndo = deleted > 0 && paragraph("faint", "To undo it later: ", h("code", {}, undo_command), ttlHint);
  showNotice("note", [summary(), remark, shortfall, laterUndo], deleted > 0 && button("Undo", undo, {class: "first"}));
}

export function offerSavedUndos() {
  const storageKeys = Object.keys(sessionStorage).filter(key => key.startsWith(UNDO_STORAGE_PREFIX));
  for (const key of storageKeys.toSorted()) offerUndo(...JSON.parse(sessionStorage.getItem(key)));
}

async function deleteFolder(folder, warning = null) {
  const title = "Delete folder",
    plan = await loadInDialog(title, () => callApi("preview_delete", {prefix_id: folder}));
  if (!plan) return;
  if (!plan.count) return showDialog(title, paragraph("", "This folder has no keys."));
  const keyCount = plural(plan.count, "key");
  const change = {prefix_id: folder, revision: String(plan.revision)},
    subject = () => ["the delete of ", span("data", unhex(folder))];
  const check = async (showNotice, checkAgain) => {
    const result = await callApi("find_delete", {}, {change: {...change, ttls: plan.ttls}}),
      remark = paragraph("", "The response was lost, but the history shows the delete.");
    if (result.deleted) return offerUndo(folder, result, plan.count, remark, showNotice);
    const text = ["The response to ", subject(), " was lost. The folder has not been deleted."];
    showNotice("warning", paragraph("", text), checkAgain);
  };
  const run = async () => {
    let result;
    try {
      result = await callApi("delete_folder", {}, {change});
    } catch (error) {
      if (!error.isUncertain) throw error;
      return checkLostWrite(subject, error, check);
    }
    if (result.has_new_keys)
      return deleteFolder(folder, "Nothing was deleted, because another client has added keys. Check the new count.");
    $("dialog").close();
    offerUndo(folder, result, plan.count);
  };
  showDialog(
    title,
    [
      warning && h("p", {class: "warning", role: "alert"}, warning),
      paragraph("", "This deletes ", h("b", {}, keyCount), " with the prefix ", span("data", unhex(folder))),
      disclosure("Keys", keyList(plan), true),
      plan.caveats.map(group =>
        disclosure(span("warning", `${plural(group.count, "key")}: ${group.reason}.`), keyList(group)),
      ),
      plan.is_out_of_space &&
        paragraph("warning", "The cluster is rejecting writes that need space, so Undo may fail."),
      plan.exceeds_quota &&
        paragraph(
          "problem",
          renderInlineCode(
            "Undo may need a higher quota (`danube-raft quota set`), because it writes a second copy of the keys.",
          ),
        ),
      plan.exceeds_history
        ? paragraph(
            "problem",
            renderInlineCode(
              "Undo may not work, because the delete exceeds the retained history. Export the folder, or run " +
                "`danube-raft snapshot save` first.",
            ),
          )
        : paragraph("faint", "You can undo the delete until the history is compacted."),
    ],
    {label: `Delete ${keyCount}`, className: "danger", run},
  );
}

async function exportFolder(folder) {
  const dump = await loadInDialog("Export", () => callApi("export", {prefix_id: folder}));
  if (!dump) return;
  const words = unhex(folder).match(/[\p{L}\p{N}_]+/gu) ?? ["keys"],
    name = `${[...words.join("-")].slice(0, 60).join("")}.json`,
    url = URL.createObjectURL(new Blob([dump.text], {type: "application/json"}));
  h("a", {href: url, download: name}).click();
  // The browser may read the URL only after the user has chosen a directory.
  setTimeout(() => URL.revokeObjectURL(url), 600000);
  $("dialog").close();
  addNotice()("ok", paragraph("", `Exported ${plural(dump.count, "key")} to `, span("data", name), "."));
}

const readAsBase64 = file =>
  new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve(file.size ? reader.result.slice(reader.result.lastIndexOf(",") + 1) : "");
    reader.onerror = () => reject(new Error(`cannot read ${file.name}: ${reader.error.message}`));
    reader.readAsDataURL(file);
  });

const fileNotes = ({counters, missing, possible_counters}) => [
  counters > 0 && paragraph("", `Counters that the import advances: ${formatCount(counters)}.`),
  possible_counters > 0 &&
    paragraph(
      "warning",
      `Ordinary keys below /counters/ that the file does not mark as counters: ${formatCount(possible_counters)}.`,
    ),
  missing > 0 && paragraph("warning", `The file lacks ${plural(missing, "key")}, as if it was created with --limit.`),
];
const importCounts = (created, overwritten, unchanged) =>
  `${formatCount(created)} new, ${formatCount(overwritten)} overwritten, ${formatCount(unchanged)} unchanged`;

const countWrites = plan => plan.created.count + plan.overwritten.count + plan.counters;

function importPreview(folder, plan) {
  const {created, overwritten} = plan;
  const columns = [
    ["Key", "wide", key => span("data", key.text)],
    ["Current", "", key => preview(key.current)],
    ["New", "", key => preview(key.new)],
  ];
  return [
    paragraph("", "Keys: ", h("b", {}, importCounts(created.count, overwritten.count, plan.unchanged))),
    plan.outside_folder > 0 &&
      paragraph(
        "warning",
        `The import writes ${plural(plan.outside_folder, "key")} outside `,
        span("data", unhex(folder)),
        ", because keys keep the names that they have in the file.",
      ),
    overwritten.count > 0 &&
      disclosure(
        `${plural(overwritten.count, "key")} to overwrite`,
        [table(columns, overwritten.keys), unlistedNote(overwritten)],
        true,
      ),
    created.count > 0 && disclosure(`${plural(created.count, "key")} to create`, keyList(created), !overwritten.count),
    skippedGroups(plan.skipped, "skipped"),
    fileNotes(plan),
  ];
}

async function importFile(folder, file, maxBytes, ttl = "") {
  const title = ["Import ", span("data", file.name)],
    change = {prefix_id: folder, name: file.name, ttl};
  const plan = await loadInDialog(title, async () => {
    if (file.size > maxBytes)
      throw new Error(`the file exceeds the web UI's limit of ${formatBytes(maxBytes)}: use \`danube-raft import\``);
    change.file = await readAsBase64(file);
    return callApi("preview_import", {}, {change});
  });
  if (!plan) return;
  const writeCount = countWrites(plan),
    subject = () => ["the import of ", span("data", file.name)];
  const check = async (showNotice, checkAgain) => {
    // Another import would renew the TTLs of the keys that this one has written.
    const remainder = await callApi("preview_import", {}, {change}),
      missingCount = countWrites(remainder) - remainder.renewed,
      lost = ["The response to ", subject(), " was lost"];
    if (!missingCount) return showNotice("ok", paragraph("", lost, ", but no key is left to import."));
    const text = `. Not imported so far: ${formatCount(missingCount)} of ${plural(writeCount, "key")}.`;
    showNotice("warning", paragraph("", lost, text, " It is safe to import the file again."), checkAgain);
  };
  const run = async () => {
    let result;
    try {
      result = await callApi("import", {}, {change: {...change, revision: String(plan.revision)}});
    } catch (error) {
      if (!error.isUncertain) throw error;
      return checkLostWrite(subject, error, check);
    }
    const counts = importCounts(result.created, result.overwritten, result.unchanged);
    $("dialog").close();
    addNotice()(resultKind(result), [
      paragraph("", "Imported ", span("data", file.name), `: ${counts}.`),
      interruptionNote(result),
      skippedGroups(result.skipped, "skipped"),
      fileNotes(result),
    ]);
  };
  const className = plan.overwritten.count ? "danger" : "first";
  const previewWithTtl = () => {
    const chosenTtl = askForTtl();
    if (chosenTtl) importFile(folder, file, maxBytes, chosenTtl);
  };
  showDialog(
    title,
    [importPreview(folder, plan), plan.needs_ttl && button("Enter a TTL", previewWithTtl)],
    writeCount ? {label: `Import ${plural(writeCount, "key")}`, className, run} : null,
  );
}

// The buttons that the user's permissions allow. `page` is the first page of the folder's listing.
export function folderActions(folder, page) {
  const picker = h("input", {type: "file", hidden: true});
  picker.onchange = () => {
    const [file] = picker.files;
    picker.value = "";
    if (file) importFile(folder, file, page.max_file_bytes);
  };
  return [
    page.keys > 0 && button("Export", () => exportFolder(folder)),
    page.may_import && [button("Import", () => picker.click()), picker],
    page.keys > 0 && page.may_delete && button("Delete folder", () => deleteFolder(folder)),
  ];
}
