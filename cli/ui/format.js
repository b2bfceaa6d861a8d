// Display formats for numbers, times, messages and values.

import {h, span} from "./dom.js";

export const formatCount = number => number.toLocaleString("en", {maximumFractionDigits: number < 10 ? 1 : 0});
export const plural = (number, noun) => `${formatCount(number)} ${noun}${number === 1 ? "" : "s"}`;
export function formatBytes(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let index = 0;
  for (; bytes >= 1000 && index < 4; index++) bytes /= 1024;
  return `${formatCount(index ? bytes : Math.round(bytes))} ${units[index]}`;
}
export function formatDuration(ms) {
  const [unit, unitMs] =
    ms < 1e3
      ? ["ms", 1]
      : ms < 12e4
        ? ["s", 1e3]
        : ms < 72e5
          ? ["min", 6e4]
          : ms < 1728e5
            ? ["h", 36e5]
            : ["days", 864e5];
  return `${formatCount(ms / unitMs)} ${unit}`;
}
// Local time with milliseconds and the UTC offset, so that `restore --before` finds the same revision on any host.
export function formatTimestamp(ms) {
  if (!ms) return "at an unknown time";
  const offsetMs = -6e4 * new Date(ms).getTimezoneOffset();
  const offset = (offsetMs < 0 ? "-" : "+") + new Date(Math.abs(offsetMs)).toISOString().slice(11, 16);
  return new Date(ms + offsetMs).toISOString().replace("T", " ").replace("Z", offset);
}
// The user, host and cause of a change. A plain request needs no label.
export const renderAuthor = ({user, host, cause}) =>
  [
    !cause && span("faint", "unknown"),
    cause && cause !== "request" && span("warning", `lease ${cause}`),
    cause === "request" && user === null && span("faint", "hidden"),
    user && span("data", user),
    host && span("data faint", host),
  ]
    .filter(Boolean)
    .flatMap((part, index) => (index ? [" ", part] : part));
// Renders text between backticks as code.
export const renderInlineCode = text => text.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part));
export const preview = value => [
  value.encoding === "base64" && span("faint", "base64 "),
  span("data", value.text),
  value.is_cut && span("faint", `… (${formatBytes(value.bytes)})`),
];
