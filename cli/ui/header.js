// The header and the banners, which show the state of the cluster above every view.

import {showCluster} from "./cluster.js";
import {$, h, span} from "./dom.js";
import {formatBytes, formatCount, plural, renderInlineCode} from "./format.js";
import {keepCurrent} from "./freshness.js";
import {endOutageMessages} from "./messages.js";
import {refreshChildren} from "./patch.js";
import {callApi} from "./request.js";

const renderFinding = ({level, check, text}) => [h("b", {class: level}, `${check}: `), renderInlineCode(text)];

function showVerdict(level, text, findings) {
  $("verdict").className = level;
  refreshChildren($("verdict"), text);
  document.title = level === "ok" ? "danube-raft" : `${text} · danube-raft`;

  $("banners").hidden = !findings.length;
  const worstFinding = findings.length > 0 && span("worst", " · ", renderFinding(findings[0]));
  refreshChildren($("banner-summary"), plural(findings.length, "finding"), worstFinding);
  refreshChildren(
    $("findings"),
    findings.map(finding =>
      h(
        "li",
        {class: finding.level},
        h("div", {}, renderFinding(finding)),
        finding.step && h("div", {}, "→ ", renderInlineCode(finding.step)),
      ),
    ),
  );
}

async function refreshUser() {
  // The verdict already reports a cluster that does not respond.
  const identity = await callApi("me").catch(() => null);
  if (identity)
    $("me").textContent =
      (identity.user ? `user ${identity.user}` : "cluster admin") +
      (identity.roles.length ? `, roles: ${identity.roles.join(", ")}` : "");
}

function showHeader(cluster) {
  if (cluster.cluster_id || !$("cluster").textContent) {
    const [first, ...others] = cluster.endpoints.split(",");
    refreshChildren(
      $("cluster"),
      "cluster ",
      span("data", cluster.cluster_id),
      " at ",
      span("data", first),
      others.length > 0 && ` +${others.length}`,
    );
  }
  const [problems, warnings] = ["problem", "warning"].map(level =>
    cluster.checks.filter(check => check.level === level),
  );
  const verdict = problems.length
    ? ["problem", plural(problems.length, "problem")]
    : warnings.length
      ? ["warning", plural(warnings.length, "warning")]
      : ["ok", cluster.is_limited ? "no visible problems" : "healthy"];
  showVerdict(...verdict, [...problems, ...warnings]);
  const newest = cluster.nodes.filter(node => node.revision).sort((a, b) => b.revision - a.revision)[0];
  $("totals").textContent = !newest
    ? ""
    : (newest.keys == null
        ? ""
        : `${plural(newest.keys, "key")} · ` +
          `${formatBytes(newest.state_bytes)} of ${formatBytes(newest.quota_bytes)} · `) +
      `revision ${formatCount(newest.revision)}`;
}

// The header follows the cluster in every view, and no selection pauses it.
export function followCluster() {
  $("banners").open = matchMedia("(width > 46rem)").matches;
  const load = async read => {
    refreshUser();
    const requestedAt = Date.now(),
      cluster = await read("cluster");
    showHeader(cluster);
    if (cluster.is_available) endOutageMessages(requestedAt);
    return () => showCluster(cluster);
  };
  const onOutdated = (text, isConnected) =>
    showVerdict("problem", isConnected ? "out of date" : "no connection", [{level: "problem", check: "web UI", text}]);
  // A survey waits for each node that does not respond.
  keepCurrent($("view-cluster"), load, {loadMs: 10000, onOutdated, showError: () => {}});
}
