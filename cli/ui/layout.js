// Converts between a stored value and the text in the editor.
//
// JSON is formatted as tokens, and is never converted to JavaScript values. Key order, duplicate keys, escapes and the
// digits of numbers therefore survive. A textarea turns CR and CRLF into LF, so saving aligns plain text by lines, and
// each line gets its stored ending back.

import {align} from "./diff.js";

const TOKEN = /"[^"\\\n]*(?:\\.[^"\\\n]*)*"|[{}[\],:]|[^ \t\r\n\ufeff{}[\],:]+/gs;
const MAX_INDENT = 40,
  DENSE_COLUMNS = 100;
const isOpening = token => token === "{" || token === "[";
const isClosing = token => token === "}" || token === "]";

export function isJson(text) {
  try {
    JSON.parse(text.replace(/^\ufeff/, ""));
    return true;
  } catch {
    return false;
  }
}

// gaps[i] precedes tokens[i], and the last gap ends the text. Invalid JSON is split as well, without loss.
export function tokenize(text) {
  const tokens = [],
    gaps = [];
  let end = 0;
  for (const match of text.matchAll(TOKEN)) {
    gaps.push(text.slice(end, match.index));
    tokens.push(match[0]);
    end = match.index + match[0].length;
  }
  gaps.push(text.slice(end));
  return {tokens, gaps};
}

// For each token, the kind of the gap before it and its nesting depth.
function tokenLayouts(tokens) {
  let depth = 0;
  return tokens.map((token, tokenIndex) => {
    const previous = tokens[tokenIndex - 1];
    if (isOpening(previous)) depth++;
    if (isClosing(token)) depth = Math.max(0, depth - 1);
    const kind = !tokenIndex
      ? "start"
      : isClosing(token)
        ? isOpening(previous)
          ? "empty"
          : "close"
        : isOpening(previous)
          ? "first"
          : previous === ","
            ? "next"
            : previous === ":"
              ? "value"
              : token === ":"
                ? "colon"
                : "comma";
    return {kind, depth};
  });
}
const startsLine = kind => kind === "first" || kind === "next" || kind === "close";

// For each opening bracket whose content fits in DENSE_COLUMNS, the index of its closing bracket.
function shortContainers(tokens) {
  const ends = new Map(),
    unclosed = [];
  let column = 0;
  tokens.forEach((token, tokenIndex) => {
    if (isOpening(token)) unclosed.push([tokenIndex, column]);
    column += token.length + (token === "," || token === ":");
    if (!isClosing(token)) return;
    const [start, startColumn] = unclosed.pop();
    if (column - startColumn <= DENSE_COLUMNS) ends.set(start, tokenIndex);
  });
  return ends;
}

// Valid JSON with one member or item per line. If that takes more than `linesMax` lines, short objects and arrays stay
// on one line, and the scalars of a long array share lines.
export function formatJson(text, linesMax = Infinity) {
  const {tokens} = tokenize(text),
    layouts = tokenLayouts(tokens);
  const isDense = layouts.filter(({kind}) => startsLine(kind)).length > linesMax,
    ends = isDense ? shortContainers(tokens) : new Map();
  let inlineUntil = -1,
    column = 0;
  return layouts
    .map(({kind, depth}, tokenIndex) => {
      const token = tokens[tokenIndex],
        followsScalarItem = kind === "next" && ["first", "next"].includes(layouts[tokenIndex - 2].kind);
      const isInline =
        tokenIndex <= inlineUntil ||
        (isDense && followsScalarItem && !isOpening(token) && column + token.length < DENSE_COLUMNS);
      const breaksLine = startsLine(kind) && !isInline;
      const gap = breaksLine
        ? "\n" + "  ".repeat(Math.min(depth, MAX_INDENT))
        : kind === "value" || kind === "next"
          ? " "
          : "";
      inlineUntil = Math.max(inlineUntil, ends.get(tokenIndex) ?? -1);
      column = (breaksLine ? 0 : column) + gap.length + token.length;
      return gap + token;
    })
    .join("");
}

// The stored text, with the edits that were made to it in a textarea. A new line ends like the stored line at its
// position.
export function mergeText(stored, edited) {
  if (!stored.includes("\r")) return edited;
  const endings = stored.match(/\r\n|\r|\n/g),
    lines = edited.split("\n"),
    sources = align(stored.split(/\r\n|\r|\n/), lines);
  let source = -1,
    previous = "";
  return lines
    .map((line, lineIndex) => {
      if (lineIndex === lines.length - 1) return line;
      source = sources[lineIndex] >= 0 ? sources[lineIndex] : source + 1;
      const ending = endings[source] ?? endings.at(-1);
      // A CR directly before an LF would join two line endings into one.
      previous = !line && previous === "\r" && ending === "\n" ? "\r\n" : ending;
      return line + previous;
    })
    .join("");
}
