// The hex view of a binary value, with its readable strings. Only the visible rows are in the document.

import {button, h, paragraph, setChildren, span} from "./dom.js";
import {formatCount} from "./format.js";

const ROW_PX = 20,
  WIDE_PX = 620,
  MAX_STRINGS = 1000;
const READABLE = /(?:[\x20-\x7e]|[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}){4,500}/g;

// The bytes as a string with one character per byte, or null if the text is not valid base64.
export function decodeBase64(base64) {
  try {
    return atob(base64);
  } catch {
    return null;
  }
}

// The bytes of a value from the server or the editor, one character for each.
export const valueBytes = ({text, encoding}) =>
  encoding === "base64"
    ? decodeBase64(text)
    : Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte)).join("");

const formatOffset = offset => offset.toString(16).padStart(6, "0");

export function hexRow(bytes, offset, width) {
  const row = bytes.slice(offset, offset + width),
    digits = [...row].map(byte => byte.charCodeAt(0).toString(16).padStart(2, "0"));
  return [formatOffset(offset), digits.join(" ").padEnd(3 * width - 1), row.replace(/[^\x20-\x7e]/g, "·")];
}

// Runs of at least four printable ASCII or UTF-8 characters, with their offsets.
function readableStrings(bytes) {
  const strings = [],
    decoder = new TextDecoder();
  for (const match of bytes.matchAll(READABLE)) {
    if (
      strings.push([match.index, decoder.decode(Uint8Array.from(match[0], byte => byte.charCodeAt(0)))]) === MAX_STRINGS
    )
      break;
  }
  return strings;
}

export function binaryView(bytes) {
  const rows = h("div", {class: "rows"}),
    spacer = h("div");
  const dump = h("div", {class: "code", tabindex: "0", role: "region", "aria-label": "Hex dump"}, spacer, rows);
  const width = () => (dump.clientWidth >= WIDE_PX ? 16 : dump.clientWidth >= WIDE_PX / 2 ? 8 : 4);
  const render = () => {
    const perRow = width(),
      total = Math.ceil(bytes.length / perRow);
    spacer.style.height = `${total * ROW_PX}px`;
    const first = Math.max(0, Math.floor(dump.scrollTop / ROW_PX)),
      length = Math.min(total - first, Math.ceil(dump.clientHeight / ROW_PX) + 1);
    rows.style.top = `${first * ROW_PX}px`;
    setChildren(
      rows,
      Array.from({length}, (_, row) => {
        const [offset, digits, text] = hexRow(bytes, (first + row) * perRow, perRow),
          gap = perRow === 16 ? "  " : " ";
        return h("div", {}, span("faint", offset), gap, digits, gap, span("t-string", text));
      }),
    );
  };
  dump.onscroll = render;
  new ResizeObserver(render).observe(dump);
  const strings = readableStrings(bytes),
    scrollToOffset = offset => (dump.scrollTop = Math.floor(offset / width()) * ROW_PX);
  return h(
    "div",
    {class: "binary"},
    dump,
    h(
      "div",
      {class: "strings"},
      h("h3", {}, "Readable strings"),
      strings.map(([offset, text]) =>
        h(
          "div",
          {class: "data"},
          button(formatOffset(offset), () => scrollToOffset(offset)),
          " ",
          h("bdi", {}, text),
        ),
      ),
      !strings.length && paragraph("faint", "None."),
      strings.length === MAX_STRINGS && paragraph("faint", `Only the first ${formatCount(MAX_STRINGS)} are listed.`),
    ),
  );
}
