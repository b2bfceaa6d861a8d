// The Leases view. It loads only on request, because reads of leases go through the Raft log.

import {$, callApi, h, paragraph, setChildren, span, table} from "./dom.js";
import {errorMessage, formatCount, formatDuration, formatTimestamp, plural} from "./format.js";
import {keyLink, leaseHref, leaseLink} from "./route.js";

let latestQuery = null;

function attachedKeys({lease, count, keys, keys_error}) {
  if (!count) return span("faint", "no keys");
  if (keys_error) return span("faint", `${plural(count, "key")}: ${keys_error}`);
  if (!keys.length) return h("a", {href: leaseHref(lease)}, `Show ${plural(count, "key")}`);
  return [
    keys.map(key => h("div", {}, keyLink(key))),
    count > keys.length &&
      paragraph(
        "faint",
        `${formatCount(count - keys.length)} more: `,
        h("code", {}, `danube-raft lease show ${lease} --keys`),
      ),
  ];
}

function leaseTable({leases, total, next}, {lease, start}) {
  return [
    !lease && total > 0 && paragraph("faint", `${plural(total, "lease")} at ${formatTimestamp(Date.now())}`),
    table(
      [
        ["Lease", "short", row => leaseLink(row.lease)],
        ["TTL", "number", row => formatDuration(row.ttl_ms)],
        ["Expires in", "number", row => formatDuration(row.left_ms)],
        ["Keys", "wide", attachedKeys],
      ],
      leases,
      lease ? `Lease ${lease} has expired, was revoked, or belongs to another user.` : "No leases.",
    ),
    h(
      "div",
      {class: "bar"},
      Boolean(lease || start) && h("a", {href: "#leases"}, lease ? "← All leases" : "← First page"),
      next && h("a", {href: `#leases?start=${next}`, class: "end"}, "Next page →"),
    ),
  ];
}

export async function showLeases({lease = "", start = ""}) {
  const query = (latestQuery = {lease, start}),
    hadFocus = $("leases").contains(document.activeElement);
  $("lease-id").value = lease;
  setChildren($("leases"), paragraph("faint", "Loading…"));
  const content = await callApi("leases", query).then(
    page => leaseTable(page, query),
    error =>
      error.kind === "PermissionDenied"
        ? paragraph("faint", "You have no permission to list leases.")
        : errorMessage(error),
  );
  if (query !== latestQuery) return;
  setChildren($("leases"), content);
  if (hadFocus) $("leases").previousElementSibling.focus();
}
