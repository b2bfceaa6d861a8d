// What the card of the open key says about it: its details, how it has changed, and what became of a write.

import {valueBytes} from "./binary.js";
import {paragraph} from "./dom.js";
import {formatBytes, formatCount, formatDuration, formatTimestamp, plural} from "./format.js";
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

export function recordDetails({record, lease}) {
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

// Compares a write whose response was lost with the current key. `value` is null for a delete. Returns null if the key
// is as the write would have left it, or else a note.
export function checkWrite({revision, value}, keyInfo) {
  const {record} = keyInfo;
  if (revisionOf(keyInfo) === revision)
    return paragraph(
      "warning",
      "The response was lost, and the key is unchanged: nothing was written so far. It is safe to try again.",
    );
  if (value ? record && valueBytes(record.value) === valueBytes(value) : !record) return null;
  return paragraph(
    "warning",
    "The response was lost, and another client has changed the key. Its history shows whether your write came first.",
  );
}
