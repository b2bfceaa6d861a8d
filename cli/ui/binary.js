// The hex view of a binary value, with its readable strings. Only the visible rows are in the document.

import {button, fill, h, remark, say} from "./dom.js";
import {count} from "./format.js";

const ROW_PX = 20, WIDE_PX = 620, STRINGS_MAX = 1000;
const READABLE = /(?:[\x20-\x7e]|[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}){4,500}/g;

// The bytes as a string with one character per byte, or null if the text is not valid base64.
export function bytesOf(base64) {
  try {
    return atob(base64);
  } catch {
    return null;
  }
}

const offset = at => at.toString(16).padStart(6, "0");

export function hexRow(bytes, at, width) {
  const row = bytes.slice(at, at + width), digits = [...row].map(byte => byte.charCodeAt(0).toString(16).padStart(2, "0"));
  return [offset(at), digits.join(" ").padEnd(3 * width - 1), row.replace(/[^\x20-\x7e]/g, "·")];
}

// Runs of at least four printable ASCII or UTF-8 characters, with their offsets.
function readableStrings(bytes) {
  const found = [], decoder = new TextDecoder();
  for (const match of bytes.matchAll(READABLE)) {
    if (found.push([match.index, decoder.decode(Uint8Array.from(match[0], byte => byte.charCodeAt(0)))]) === STRINGS_MAX) break;
  }
  return found;
}

export function binaryView(bytes) {
  const rows = h("div", {class: "rows"}), spacer = h("div");
  const dump = h("div", {class: "code", tabindex: "0", role: "region", "aria-label": "Hex dump"}, spacer, rows);
  const width = () => dump.clientWidth >= WIDE_PX ? 16 : dump.clientWidth >= WIDE_PX / 2 ? 8 : 4;
  const paint = () => {
    const perRow = width(), total = Math.ceil(bytes.length / perRow);
    spacer.style.height = `${total * ROW_PX}px`;
    const first = Math.max(0, Math.floor(dump.scrollTop / ROW_PX)), length = Math.min(total - first, Math.ceil(dump.clientHeight / ROW_PX) + 1);
    rows.style.top = `${first * ROW_PX}px`;
    fill(rows, Array.from({length}, (_, row) => {
      const [at, digits, text] = hexRow(bytes, (first + row) * perRow, perRow), gap = perRow === 16 ? "  " : " ";
      return h("div", {}, say("faint", at), gap, digits, gap, say("t-string", text));
    }));
  };
  dump.onscroll = paint;
  new ResizeObserver(paint).observe(dump);
  const strings = readableStrings(bytes), jump = at => dump.scrollTop = Math.floor(at / width()) * ROW_PX;
  return h("div", {class: "binary"}, dump, h("div", {class: "strings"}, h("h3", {}, "Readable strings"),
    strings.map(([at, text]) => h("div", {class: "data"}, button(offset(at), () => jump(at)), " ", h("bdi", {}, text))),
    !strings.length && remark("faint", "None."),
    strings.length === STRINGS_MAX && remark("faint", `Only the first ${count(STRINGS_MAX)} are listed.`)));
}
