// Errors, and the notes that say what a view cannot show.

import {h, paragraph} from "./dom.js";
import {formatTimestamp, renderInlineCode} from "./format.js";

export const isOutage = error => ["NoResponse", "NoConnection", "NoLeader", "Timeout"].includes(error.kind);

export function errorMessage(error) {
  const failedAt = isOutage(error) && Date.now();
  return h("p", {class: "problem", "data-failed-at": failedAt}, renderInlineCode(error.message));
}

// The cluster has served a request that was sent at `requestedAt`, so older errors no longer describe it.
export function endOutageMessages(requestedAt) {
  for (const message of document.querySelectorAll("[data-failed-at]")) {
    const failedAt = new Date(Number(message.dataset.failedAt));
    if (failedAt >= requestedAt) continue;
    message.replaceWith(paragraph("faint", `The cluster was unavailable at ${failedAt.toLocaleTimeString()}.`));
  }
}

export const limitNote = text => paragraph("note limit", "Your access key limits this view. ", text);
export const UNREADABLE_KEYS_TEXT = "It omits the keys that you may not read.";

// `start` is null if nothing was compacted.
export function describeHistoryStart(start) {
  if (!start) return "";
  const time = start.time_ms ? `, written ${formatTimestamp(start.time_ms)}` : "";
  return `The history starts after revision ${start.revision}${time}. Earlier changes were compacted.`;
}
