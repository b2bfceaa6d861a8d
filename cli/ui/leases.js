// The Leases view.

import {$, h, paragraph, setChildren, span, table} from "./dom.js";
import {formatCount, formatDuration, plural} from "./format.js";
import {keepCurrent} from "./freshness.js";
import {errorMessage, limitNote} from "./messages.js";
import {refreshChildren} from "./patch.js";
import {keyLink, leaseHref, leaseLink} from "./route.js";

// Each load reads all leases through the Raft log, so many leases are refreshed less often.
const MIN_INTERVAL_MS = 5000,
  INTERVAL_MS_PER_LEASE = 1;
const intervalMs = total => Math.max(MIN_INTERVAL_MS, total * INTERVAL_MS_PER_LEASE);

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

function leaseTable({leases, total, next, is_limited}, {lease, start}) {
  const emptyListText = is_limited ? "You can see no leases." : "No leases.";
  return [
    is_limited && limitNote("It may omit the leases of other users."),
    !lease &&
      total > 0 &&
      paragraph("faint", `${plural(total, "lease")}, refreshed every ${formatDuration(intervalMs(total))}`),
    table(
      [
        ["Lease", "short", row => leaseLink(row.lease)],
        ["TTL", "number", row => formatDuration(row.ttl_ms)],
        ["Expires in", "number", row => formatDuration(row.left_ms)],
        ["Keys", "wide", attachedKeys],
      ],
      leases,
      lease ? `Lease ${lease} has expired, was revoked, or belongs to another user.` : emptyListText,
    ),
    h(
      "div",
      {class: "bar"},
      Boolean(lease || start) && h("a", {href: "#leases"}, lease ? "← All leases" : "← First page"),
      next && h("a", {href: `#leases?start=${next}`, class: "end"}, "Next page →"),
    ),
  ];
}

export function showLeases({lease = "", start = ""}) {
  const query = {lease, start};
  if ($("leases").contains(document.activeElement)) $("leases").previousElementSibling.focus();
  $("lease-id").value = lease;
  setChildren($("leases"), paragraph("faint", "Loading…"));
  const showError = error =>
    setChildren(
      $("leases"),
      error.kind === "PermissionDenied" ? limitNote("You have no permission to list leases.") : errorMessage(error),
    );
  const load = async read => {
    const page = await read("leases", query);
    view.intervalMs = view.loadMs = intervalMs(page.total);
    return () => refreshChildren($("leases"), leaseTable(page, query));
  };
  const view = keepCurrent($("leases"), load, {showError, intervalMs: MIN_INTERVAL_MS});
  return view;
}
