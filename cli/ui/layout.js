// Converts between a stored value and the text in the editor. Every byte that the user did not edit is saved unchanged.
//
// JSON is handled as tokens and the gaps (whitespace) between them, and is never converted to JavaScript values. Key order, duplicate
// keys, escapes and the digits of numbers therefore survive. Saving aligns the edited tokens with the stored ones and reuses their gaps.
// A textarea turns CR and CRLF into LF, so plain text is aligned by lines, and each line gets its stored ending back.

import {align} from "./diff.js";

const TOKEN = /"[^"\\\n]*(?:\\.[^"\\\n]*)*"|[{}[\],:]|[^ \t\r\n\ufeff{}[\],:]+/gs;
const INDENT_MAX = 40, DENSE_COLUMNS = 100;
const opens = token => token === "{" || token === "[";
const closes = token => token === "}" || token === "]";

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
  const tokens = [], gaps = [];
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
function positions(tokens) {
  let depth = 0;
  return tokens.map((token, at) => {
    const previous = tokens[at - 1];
    if (opens(previous)) depth++;
    if (closes(token)) depth = Math.max(0, depth - 1);
    const kind = !at ? "start" : closes(token) ? (opens(previous) ? "empty" : "close") : opens(previous) ? "first" :
      previous === "," ? "next" : previous === ":" ? "value" : token === ":" ? "colon" : "comma";
    return {kind, depth};
  });
}
const startsLine = kind => kind === "first" || kind === "next" || kind === "close";

// For each opening bracket whose content fits in DENSE_COLUMNS, the index of its closing bracket.
function shortContainers(tokens) {
  const ends = new Map(), unclosed = [];
  let column = 0;
  tokens.forEach((token, at) => {
    if (opens(token)) unclosed.push([at, column]);
    column += token.length + (token === "," || token === ":");
    if (!closes(token)) return;
    const [start, startColumn] = unclosed.pop();
    if (column - startColumn <= DENSE_COLUMNS) ends.set(start, at);
  });
  return ends;
}

// Valid JSON with one member or item per line. If that takes more than `linesMax` lines, short objects and arrays stay on one line,
// and the scalars of a long array share lines.
export function formatJson(text, linesMax = Infinity) {
  const {tokens} = tokenize(text), places = positions(tokens);
  const isDense = places.filter(({kind}) => startsLine(kind)).length > linesMax, ends = isDense ? shortContainers(tokens) : new Map();
  let inlineUntil = -1, column = 0;
  return places.map(({kind, depth}, at) => {
    const token = tokens[at], followsScalarItem = kind === "next" && ["first", "next"].includes(places[at - 2].kind);
    const isInline = at <= inlineUntil || (isDense && followsScalarItem && !opens(token) && column + token.length < DENSE_COLUMNS);
    const breaks = startsLine(kind) && !isInline;
    const gap = breaks ? "\n" + "  ".repeat(Math.min(depth, INDENT_MAX)) : kind === "value" || kind === "next" ? " " : "";
    inlineUntil = Math.max(inlineUntil, ends.get(at) ?? -1);
    column = (breaks ? 0 : column) + gap.length + token.length;
    return gap + token;
  }).join("");
}

// Returns a function that gives the gap for a new token, in the style of the stored text.
function styleOf(gaps, places) {
  const seen = new Map();
  places.forEach(({kind, depth}, at) => kind === "empty" || seen.set(`${kind} ${depth}`, gaps[at]).set(kind, gaps[at]));
  const [, ending, indent] = /(\r?\n)([ \t]*)$/.exec(seen.get("first 1") ?? "") ?? [];
  return ({kind, depth}) => seen.get(`${kind} ${depth}`) ?? (ending && startsLine(kind) ? ending + indent.repeat(depth) : seen.get(kind) ?? "");
}

// The stored JSON text, with the edits that were made to its formatted form.
export function mergeJson(stored, edited) {
  const old = tokenize(stored), fresh = tokenize(edited), sources = align(old.tokens, fresh.tokens), isValid = isJson(edited);
  const oldPlaces = positions(old.tokens), styled = styleOf(old.gaps, oldPlaces);
  let following = 0;
  const parts = positions(fresh.tokens).map((place, at) => {
    const source = sources[at], isUntouched = source >= 0 && source === (at ? sources[at - 1] + 1 : 0) && (!at || sources[at - 1] >= 0);
    // A token that replaces another one inherits its gap.
    const heir = [source, following].find(index => oldPlaces[index]?.kind === place.kind && oldPlaces[index].depth === place.depth);
    following = source >= 0 ? source + 1 : following + 1;
    // In invalid JSON, the typed whitespace around an edit may be content.
    const gap = isUntouched ? old.gaps[source] : !isValid ? fresh.gaps[at] : heir === undefined ? styled(place) : old.gaps[heir];
    return gap + fresh.tokens[at];
  });
  return parts.join("") + (isValid || sources.at(-1) === old.tokens.length - 1 ? old.gaps : fresh.gaps).at(-1);
}

// The stored text, with the edits that were made to it in a textarea. A new line ends like the stored line at its position.
export function mergeText(stored, edited) {
  if (!stored.includes("\r")) return edited;
  const endings = stored.match(/\r\n|\r|\n/g), lines = edited.split("\n"), sources = align(stored.split(/\r\n|\r|\n/), lines);
  let source = -1, previous = "";
  return lines.map((line, at) => {
    if (at === lines.length - 1) return line;
    source = sources[at] >= 0 ? sources[at] : source + 1;
    const ending = endings[source] ?? endings.at(-1);
    // A CR directly before an LF would join two line endings into one.
    previous = !line && previous === "\r" && ending === "\n" ? "\r\n" : ending;
    return line + previous;
  }).join("");
}
