// Splits YAML into tokens for highlighting. It is not a parser: invalid YAML only gets the wrong colours.
//
// The tokens of a line always add up to the line. Every pattern is anchored and consumes what it scans, so the time is
// linear in the length of the text.

const SPACE = /[ \t\ufeff]+/y,
  DOCUMENT_MARKER = /(?:---|\.\.\.)(?![^ \t])/y,
  INDICATOR = /[-?:](?![^ \t])/y,
  BLOCK_HEADER = /[|>][-+\d]{0,2}(?![^ \t])/y,
  ANCHOR_OR_TAG = /[&*!][^ \t,[\]{}]*/y,
  COLON = /[ \t]*:/y;
const NUMBER = /^[-+]?(?:0x[\da-f]+|0o[0-7]+|(?:\d+(?:\.\d*)?|\.\d+)(?:e[-+]?\d+)?|\.inf|\.nan)$/i,
  LITERAL = /^(?:true|false|null|~)$/i;
const DETECTION_CHARACTERS = 4000;

// What a line inherits from the lines above it: the open quote, the nesting of brackets, and in a block scalar, the
// column of the key or dash that owns it.
export const INITIAL_STATE = {quote: "", flowDepth: 0, blockOwnerColumn: null};

const isBlank = character => character === undefined || character === " " || character === "\t";

function matchEnd(pattern, line, start) {
  pattern.lastIndex = start;
  return pattern.test(line) ? pattern.lastIndex : 0;
}

// The end of a quoted scalar whose content continues at `start`, or 0 if it does not end on this line.
function quotedEnd(line, start, quote) {
  for (let index = start; index < line.length; index++) {
    if (quote === '"' ? line[index] === "\\" : line.startsWith("''", index)) index++;
    else if (line[index] === quote) return index + 1;
  }
  return 0;
}

function plainEnd(line, start, isInFlow) {
  let end = start + 1;
  for (let index = end; index < line.length; index++) {
    const character = line[index];
    if (character === ":" && isBlank(line[index + 1])) break;
    if ((character === "#" && isBlank(line[index - 1])) || (isInFlow && ",[]{}".includes(character))) break;
    if (!isBlank(character)) end = index + 1;
  }
  return end;
}

// Returns the class and the end of the token at `start`, and updates `state`.
function scanToken(line, start, state, ownerColumn) {
  const character = line[start];
  let end;
  if (state.quote || character === '"' || character === "'") {
    const quote = state.quote || character;
    end = quotedEnd(line, state.quote ? start : start + 1, quote);
    state.quote = end ? "" : quote;
    return [end && matchEnd(COLON, line, end) ? "t-name" : "t-string", end || line.length];
  }
  if ((end = matchEnd(SPACE, line, start))) return ["", end];
  if (character === "#") return ["t-comment", line.length];
  if (!start && (end = matchEnd(DOCUMENT_MARKER, line, start))) {
    state.flowDepth = 0;
    return ["t-comment", end];
  }
  if (matchEnd(INDICATOR, line, start) || (state.flowDepth && ",:".includes(character))) return ["", start + 1];
  if ("[]{}".includes(character)) {
    state.flowDepth = Math.max(0, state.flowDepth + ("[{".includes(character) ? 1 : -1));
    return ["", start + 1];
  }
  if (!state.flowDepth && (end = matchEnd(BLOCK_HEADER, line, start))) {
    state.blockOwnerColumn = ownerColumn;
    return ["t-literal", end];
  }
  if ((end = matchEnd(ANCHOR_OR_TAG, line, start))) return ["t-literal", end];
  end = plainEnd(line, start, state.flowDepth > 0);
  if (matchEnd(COLON, line, end)) return ["t-name", end];
  const scalar = line.slice(start, end);
  return [NUMBER.test(scalar) ? "t-number" : LITERAL.test(scalar) ? "t-literal" : "t-string", end];
}

// Returns the tokens of a line, each as [class, text], and the state for the next line.
export function scanYamlLine(line, previousState) {
  const indent = matchEnd(SPACE, line, 0);
  if (previousState.blockOwnerColumn !== null && (indent === line.length || indent > previousState.blockOwnerColumn))
    return {tokens: [["t-string", line]], state: previousState};
  const tokens = [],
    state = {...previousState, blockOwnerColumn: null};
  let ownerColumn = Math.max(0, indent - 1);
  for (let start = 0; start < line.length;) {
    const [className, end] = scanToken(line, start, state, ownerColumn),
      text = line.slice(start, end);
    if (className === "t-name" || text === "-") ownerColumn = start;
    tokens.push([className, text]);
    start = end;
  }
  return {tokens, state};
}

// Any text is a YAML scalar. A value counts as YAML if its key has the extension, if it starts with a document marker,
// or if its first two lines, apart from comments, are a mapping entry or list item and a line that can follow one.
export function isYaml(text, keyName) {
  if (/\.ya?ml$/i.test(keyName)) return true;
  const [first = "", second = ""] = text
    .slice(0, DETECTION_CHARACTERS)
    .replace(/^\ufeff/, "")
    .split(/[\r\n]/)
    .filter(line => !/^\s*(?:#|$)/.test(line));
  const isEntry = line => /^ *(?:-|[\w./"'-]+:)(?![^ \t])/.test(line);
  return /^(?:---(?![^ \t])|%YAML )/.test(first) || (isEntry(first) && (isEntry(second) || /^ /.test(second)));
}
