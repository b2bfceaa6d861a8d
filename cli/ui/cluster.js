// The header, the banners and the Cluster view.

import {$, h, refreshChildren, setChildren, span, svg, table} from "./dom.js";
import {formatBytes, formatCount, formatDuration, plural, renderInlineCode} from "./format.js";
import {keepCurrent} from "./freshness.js";
import {callApi} from "./request.js";
import {currentRoute} from "./route.js";

const SPAN_MS = 600000;

// Each sample starts with its age in ms. `metric(sample, seconds)` returns the value to plot, or null for no data.
function plot(title, nodes, samples, metric, format) {
  const series = nodes.map(node =>
    node[samples].slice(1).map((row, index) => [row[0], metric(row, (node[samples][index][0] - row[0]) / 1000)]),
  );
  const highest = Math.max(1, ...series.flat().map(([, value]) => value ?? 0));
  const power = 10 ** Math.floor(Math.log10(highest)),
    top = [1, 2, 4, 6, 10].find(step => step * power >= highest) * power;
  const oldest = Math.max(0, ...series.flat().map(([age]) => age)),
    windowMs = [60000, 120000, 240000].find(ms => ms >= oldest) ?? SPAN_MS;
  const container = h("div"),
    legend = [];
  const draw = () => {
    const left = 46,
      width = container.clientWidth - left,
      x = age => left + width * (1 - age / windowMs),
      y = value => 130 - (122 * value) / top;
    const lines = series.map((points, index) => {
      const steps = points.map(([age, value], pointIndex) =>
        value == null || age > windowMs
          ? ""
          : (points[pointIndex - 1]?.[1] == null || points[pointIndex - 1][0] > windowMs ? "M" : "L") +
            `${x(age).toFixed(1)} ${y(value).toFixed(1)}h0.1`,
      );
      return svg("path", {class: `s${index % 7}`, d: steps.join("")});
    });
    setChildren(
      container,
      svg(
        "svg",
        {role: "img", "aria-label": `${title} over the last ${formatDuration(windowMs)}: maximum ${format(highest)}`},
        [0, top / 2, top].map(value => [
          svg("line", {x1: left, x2: left + width, y1: y(value), y2: y(value)}),
          svg("text", {x: left - 5, y: y(value) + 4, "text-anchor": "end"}, value ? format(value) : "0"),
        ]),
        [
          [windowMs, "start"],
          [windowMs / 2, "middle"],
          [0, "end"],
        ].map(([age, anchor]) =>
          svg("text", {x: x(age), y: 146, "text-anchor": anchor}, age ? `−${formatDuration(age)}` : "now"),
        ),
        lines,
      ),
    );
  };
  series.forEach((points, index) => {
    const last = points.at(-1)?.[1];
    if (points.length)
      legend.push(
        h(
          "span",
          {},
          span(`s${index % 7}`, "━ "),
          nodes[index].name,
          last != null && span("faint", ` ${format(last)}`),
        ),
      );
  });
  return [h("div", {class: "card"}, h("h2", {}, title), container, h("div", {class: "legend"}, legend)), draw];
}

function showPlots(nodes) {
  if (!nodes.some(node => node.requests.length)) return setChildren($("plots"));
  const mean = row => (row.at(-3) ? row.at(-2) / row.at(-3) : null);
  const plots = [
    plot("Requests per second", nodes, "requests", (row, seconds) => row[1] / seconds, formatCount),
    plot("Errors per second", nodes, "requests", (row, seconds) => row[2] / seconds, formatCount),
    plot("Mean write latency", nodes, "requests", mean, formatDuration),
    plot("Mean fsync latency", nodes, "syncs", mean, formatDuration),
  ];
  setChildren(
    $("plots"),
    plots.map(([card]) => card),
  );
  plots.forEach(([, draw]) => draw());
}

function showCluster({checks, nodes, elections}) {
  const formatIfKnown = (metric, format) => (metric == null ? null : format(metric));
  const stateLabel = node =>
    !node.answers
      ? span("problem", node.has_rejected_key ? "rejects the access key" : "not responding")
      : node.reachable === false
        ? span("problem", "partitioned")
        : node.is_stuck
          ? span("problem", "disk stalled")
          : span("ok", "online");
  refreshChildren(
    $("nodes"),
    table(
      [
        [
          "Node",
          "wide",
          node => [
            span(`s${nodes.indexOf(node) % 7}`, "━ "),
            h("span", {class: "data", title: `node ${node.node_id}, Raft at ${node.raft_addr}`}, node.name),
          ],
        ],
        [
          "Role",
          "bare",
          node => [
            node.role === "leader" ? h("b", {}, "leader") : node.role,
            node.kind && node.kind !== "voter" && ` (${node.kind})`,
          ],
        ],
        ["State", "bare", stateLabel],
        ["Lag (entries)", "number", node => node.answers && formatIfKnown(node.lag_entries, formatCount)],
        [
          "Disk free",
          "number",
          node =>
            formatIfKnown(node.disk_free_bytes, bytes =>
              node.low_space ? h("b", {class: "problem"}, `${formatBytes(bytes)}, full`) : formatBytes(bytes),
            ),
        ],
        ["Connections", "number", node => formatIfKnown(node.connections, formatCount)],
        ["Watches", "number", node => formatIfKnown(node.watchers, formatCount)],
        ["Version", "", node => node.version],
      ],
      nodes,
      "No nodes found.",
    ),
  );
  showPlots(nodes);
  refreshChildren(
    $("elections"),
    table(
      [
        ["When", "short bare", line => `${formatDuration(line.age_ms)} ago`],
        ["Event", "wide", line => line.text],
      ],
      elections,
      "No leader changes recorded.",
    ),
  );
  refreshChildren(
    $("checks"),
    table(
      [
        ["Result", "short bare", check => span(check.level, check.level)],
        ["Check", "short bare", check => check.check],
        [
          "Finding",
          "wide",
          check => [
            renderInlineCode(check.text),
            check.step && h("div", {class: "faint"}, renderInlineCode(check.step)),
          ],
        ],
      ],
      checks,
    ),
  );
}

function showVerdict(level, text, findings) {
  $("verdict").className = level;
  if ($("verdict").textContent !== text) $("verdict").textContent = text;
  document.title = level === "ok" ? "danube-raft" : `${text} · danube-raft`;
  refreshChildren(
    $("findings"),
    findings.map(finding =>
      h(
        "li",
        {class: finding.level},
        h("div", {}, h("b", {class: finding.level}, `${finding.check}: `), renderInlineCode(finding.text)),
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
      : ["ok", "healthy"];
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

let shownCluster = null;
export function redrawCluster() {
  if (shownCluster && currentRoute().view === "cluster") showCluster(shownCluster);
}

// The header follows the cluster in every view, and no selection pauses it.
export function followCluster() {
  const load = async read => {
    refreshUser();
    const cluster = await read("cluster");
    showHeader(cluster);
    return () => {
      shownCluster = cluster;
      redrawCluster();
    };
  };
  const onOutdated = (text, isConnected) =>
    showVerdict("problem", isConnected ? "out of date" : "no connection", [{level: "problem", check: "web UI", text}]);
  // A survey waits for each node that does not respond.
  keepCurrent($("view-cluster"), load, {loadMs: 10000, onOutdated, showError: () => {}});
}
