// The header, the banners and the Cluster view.

import {$, ask, fill, h, refill, say, svg, table} from "./dom.js";
import {count, place, plural, prose, size, time} from "./format.js";

const SPAN_MS = 600000;

// Each sample starts with its age in ms. `figure(sample, seconds)` returns the value to plot, or null for no data.
function plot(title, nodes, samples, figure, shown) {
  const series = nodes.map(node => node[samples].slice(1).map((row, place) => [row[0], figure(row, (node[samples][place][0] - row[0]) / 1000)]));
  const highest = Math.max(1, ...series.flat().map(([, value]) => value ?? 0));
  const power = 10 ** Math.floor(Math.log10(highest)), top = [1, 2, 4, 6, 10].find(step => step * power >= highest) * power;
  const oldest = Math.max(0, ...series.flat().map(([age]) => age)), span = [60000, 120000, 240000].find(ms => ms >= oldest) ?? SPAN_MS;
  const holder = h("div"), legend = [];
  const draw = () => {
    const left = 46, width = holder.clientWidth - left, x = age => left + width * (1 - age / span), y = value => 130 - 122 * value / top;
    const lines = series.map((points, place) => {
      const steps = points.map(([age, value], at) => value == null || age > span ? "" :
        `${points[at - 1]?.[1] == null || points[at - 1][0] > span ? "M" : "L"}${x(age).toFixed(1)} ${y(value).toFixed(1)}h0.1`);
      return svg("path", {class: `s${place % 7}`, d: steps.join("")});
    });
    fill(holder, svg("svg", {role: "img", "aria-label": `${title} over the last ${time(span)}: maximum ${shown(highest)}`},
      [0, top / 2, top].map(value => [
        svg("line", {x1: left, x2: left + width, y1: y(value), y2: y(value)}),
        svg("text", {x: left - 5, y: y(value) + 4, "text-anchor": "end"}, value ? shown(value) : "0")]),
      [[span, "start"], [span / 2, "middle"], [0, "end"]].map(([age, anchor]) => svg("text", {x: x(age), y: 146, "text-anchor": anchor}, age ? `−${time(age)}` : "now")),
      lines));
  };
  series.forEach((points, place) => {
    const last = points.at(-1)?.[1];
    if (points.length) legend.push(h("span", {}, say(`s${place % 7}`, "━ "), nodes[place].name, last != null && say("faint", ` ${shown(last)}`)));
  });
  return [h("div", {class: "card"}, h("h2", {}, title), holder, h("div", {class: "legend"}, legend)), draw];
}

function showPlots(nodes) {
  if (!nodes.some(node => node.requests.length)) return fill($("plots"));
  const mean = row => row.at(-3) ? row.at(-2) / row.at(-3) : null;
  const plots = [
    plot("Requests per second", nodes, "requests", (row, seconds) => row[1] / seconds, count),
    plot("Errors per second", nodes, "requests", (row, seconds) => row[2] / seconds, count),
    plot("Mean write latency", nodes, "requests", mean, time),
    plot("Mean fsync latency", nodes, "syncs", mean, time),
  ];
  fill($("plots"), plots.map(([card]) => card));
  plots.forEach(([, draw]) => draw());
}

function showCluster({checks, nodes, elections}) {
  const known = (figure, shown) => figure == null ? null : shown(figure);
  const reach = node => !node.answers ? say("problem", "not responding") : node.reachable === false ? say("problem", "partitioned") :
    node.is_stuck ? say("problem", "disk stalled") : say("ok", "online");
  refill($("nodes"), table([
    ["Node", "wide", node => [say(`s${nodes.indexOf(node) % 7}`, "━ "), h("span", {class: "data", title: `node ${node.node_id}, Raft at ${node.raft_addr}`}, node.name)]],
    ["Role", "bare", node => [node.role === "leader" ? h("b", {}, "leader") : node.role, node.kind && node.kind !== "voter" && ` (${node.kind})`]],
    ["State", "bare", reach],
    ["Lag (entries)", "number", node => node.answers && known(node.lag_entries, count)],
    ["Disk free", "number", node => known(node.disk_free_bytes, bytes => node.low_space ? h("b", {class: "problem"}, `${size(bytes)}, full`) : size(bytes))],
    ["Connections", "number", node => known(node.connections, count)],
    ["Watches", "number", node => known(node.watchers, count)],
    ["Version", "", node => node.version],
  ], nodes, "No nodes found."));
  showPlots(nodes);
  refill($("elections"), table([["When", "short bare", line => `${time(line.age_ms)} ago`], ["Event", "wide", line => line.text]],
    elections, "No leader changes recorded."));
  refill($("checks"), table([
    ["Result", "short bare", check => say(check.level, check.level)],
    ["Check", "short bare", check => check.check],
    ["Finding", "wide", check => [prose(check.text), check.step && h("div", {class: "faint"}, prose(check.step))]],
  ], checks));
}

function showVerdict(level, text, troubles) {
  $("verdict").className = level;
  if ($("verdict").textContent !== text) $("verdict").textContent = text;
  document.title = level === "ok" ? "danube-raft" : `${text} · danube-raft`;
  refill($("troubles"), troubles.map(each => h("li", {class: each.level},
    h("div", {}, h("b", {class: each.level}, `${each.check}: `), prose(each.text)), each.step && h("div", {}, "→ ", prose(each.step)))));
}

export async function lookAtMe() {
  // The verdict already reports a cluster that does not respond.
  const me = await ask("me").catch(() => null);
  if (me) $("me").textContent = (me.user ? `user ${me.user}` : "cluster admin") + (me.roles.length ? `, roles: ${me.roles.join(", ")}` : "");
}

let cluster = null;
export async function lookAtCluster() {
  try {
    cluster = await ask("cluster");
  } catch (error) {
    document.querySelector("main").classList.add("stale");
    return showVerdict("problem", "out of date", [{level: "problem", check: "web UI", text: error.message}]);
  }
  document.querySelector("main").classList.remove("stale");
  if (cluster.cluster_id || !$("cluster").textContent) {
    const [first, ...others] = cluster.endpoints.split(",");
    refill($("cluster"), "cluster ", say("data", cluster.cluster_id), " at ", say("data", first), others.length > 0 && ` +${others.length}`);
  }
  const [problems, warnings] = ["problem", "warning"].map(level => cluster.checks.filter(check => check.level === level));
  const verdict = problems.length ? ["problem", plural(problems.length, "problem")] : warnings.length ? ["warning", plural(warnings.length, "warning")] : ["ok", "healthy"];
  showVerdict(...verdict, [...problems, ...warnings]);
  const newest = cluster.nodes.filter(node => node.revision).sort((a, b) => b.revision - a.revision)[0];
  $("totals").textContent = !newest ? "" : (newest.keys == null ? "" : `${plural(newest.keys, "key")} · ${size(newest.state_bytes)} · `) + `revision ${count(newest.revision)}`;
  redrawCluster();
}

export function redrawCluster() {
  if (cluster && place().view === "cluster") showCluster(cluster);
}
