// Errors, and the notes that say what a view cannot show.

import {h, paragraph} from "./dom.js";
import {formatTimestamp, renderInlineCode} from "./format.js";

const OUTAGE_KINDS = ["NoResponse", "NoConnection", "NoLeader", "Timeout"];

export function errorMessage(error) {
  const failedAt = OUTAGE_KINDS.includes(error.kind) && Date.now();
  return h("p", {class: "problem", "data-failed-at": failedAt}, renderInlineCode(error.message));
}

// The cluster has served a request that was sent at `requestedAt`, so older errors no longer describe it.
export function endOutageMessages(requestedAt) {
  for (const message of document.querySelectorAll("[data-failed-at]")) {
    const failedAt = new Date(Number(message.dataset.failedAt));
    if (failedAt >= requestedAt) continue;
    const text = `The request failed at ${failedAt.toLocaleTimeString()}. The cluster responds now, so try again.`;
    message.replaceWith(paragraph("warning", text));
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
