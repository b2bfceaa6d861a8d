// What the card of the open key says about it: its details, how it has changed, and what became of a write.

import {valueBytes} from "./binary.js";
import {paragraph} from "./dom.js";
import {formatBytes, formatCount, formatDuration, formatTimestamp, plural} from "./format.js";
import {limitNote} from "./messages.js";
import {leaseLink} from "./route.js";

export const SUCCESS_TEXTS = {put: "Saved.", delete: "Deleted.", restore: "Restored."};
const END_TEXTS = {expiry: "This key has expired.", revocation: "The lease of this key was revoked."};

export const askForTtl = () =>
  prompt("A key that had a lease or a TTL must expire again. Enter its new TTL, such as 30s or 5m:")?.trim();

export const revisionOf = keyInfo => keyInfo.record?.mod_revision ?? 0;
export const hasEndedWithLease = cause => cause in END_TEXTS;
// `cause` comes from the delete's audit record, if there is one.
export const describeEnd = cause =>
  END_TEXTS[cause] ?? (cause ? "Another client has deleted this key." : "This key no longer exists.");

export function recordDetails({record, lease, denied_lease}) {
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
    denied_lease && limitNote("You may not read when this lease expires."),
  ];
}

export const endNote = ({cause, hadLease}) =>
  paragraph(
    "warning",
    `${describeEnd(cause)} The editor has its last value. To create it again, `,
    hadLease ? "enter a new TTL, or none, and save." : "save.",
  );

export const conflictNote = ({record}) =>
  paragraph(
    "warning",
    `Another client has written this key at revision ${record.mod_revision}, so the editor's value is out of date. ` +
      "Copy your edits, then reload.",
  );

// Whether the key is exactly one write ahead, and has what that write would have given it.
function showsWrite({previous, value, hasTtl}, record, endCause) {
  if (!value) return !record && !hasEndedWithLease(endCause);
  if (!record || record.version !== previous.version + 1) return false;
  if (valueBytes(record.value) !== valueBytes(value)) return false;
  return previous.version ? record.create_revision === previous.create_revision : !hasTtl || Boolean(record.lease);
}

// Compares a write whose response was lost with the current key. `previous` is the key's state just before the write,
// and `value` is null for a delete. Returns null if the key is as the write would have left it, or else a note.
export function checkWrite(attempt, keyInfo, endCause) {
  const {record} = keyInfo;
  const note = text => paragraph("warning", `The response was lost, and ${text}`);
  if (revisionOf(keyInfo) === attempt.revision) {
    if (record || !attempt.hasTtl)
      return note("the key is unchanged: nothing was written so far. It is safe to try again.");
    return note("the key does not exist: nothing was written so far, or its TTL has passed. It is safe to try again.");
  }
  if (showsWrite(attempt, record, endCause)) return null;
  const hasEnded = !record && hasEndedWithLease(endCause);
  const change = hasEnded ? "the key has ended with its lease" : "another client has changed the key";
  return note(`${change}. Its history shows whether your write came first.`);
}
