// The Cluster view.

import {$, h, paragraph, setChildren, span, svg, table} from "./dom.js";
import {formatBytes, formatCount, formatDuration, renderInlineCode} from "./format.js";
import {limitNote} from "./messages.js";
import {refreshChildren} from "./patch.js";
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
  const container = h("div", {class: "plot"}),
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

function electionTable({elections, election_count, is_limited}) {
  if (is_limited) return paragraph("faint", "Only admins can view leader changes.");
  if (election_count === null) return paragraph("faint", "Unknown, because no node has reported its leader changes.");
  const columns = [
    ["When", "short bare", line => `${formatDuration(line.age_ms)} ago`],
    ["Event", "wide", line => line.text],
  ];
  return [
    table(columns, elections, "No leader changes recorded since the responding nodes started."),
    election_count > elections.length && paragraph("faint", `The latest ${elections.length} of ${election_count}.`),
  ];
}

function drawCluster(cluster) {
  const {checks, nodes, is_limited} = cluster;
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
    is_limited && limitNote("Only admins can view disks, connections, watches and plots, and run all health checks."),
  );
  showPlots(nodes);
  refreshChildren($("elections"), electionTable(cluster));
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

let shownCluster = null;

// The plots need the width of the visible view.
export function redrawCluster() {
  if (shownCluster && currentRoute().view === "cluster") drawCluster(shownCluster);
}

export function showCluster(cluster) {
  shownCluster = cluster;
  redrawCluster();
}
