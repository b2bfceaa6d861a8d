// The editor for a value.
//
// The text is in an ordinary textarea, so undo, search, input methods and screen readers work. For JSON, the textarea's text is
// transparent, and only the visible lines are painted in colour behind it, so highlighting does not slow down with the size of the value.

import {binaryView, bytesOf} from "./binary.js";
import {fill, h, remark, say, switcher} from "./dom.js";
import {formatJson, isJson, mergeJson, mergeText, tokenize} from "./layout.js";

const LINE_PX = 20, HIGHLIGHT_CHARACTERS_MAX = 5000;
// A textarea lays out all its lines, so JSON with more lines than this is formatted densely to keep typing responsive.
const EXPANDED_LINES_MAX = 5000;

function highlight(line) {
  if (line.length > HIGHLIGHT_CHARACTERS_MAX) return line;
  const {tokens, gaps} = tokenize(line);
  const kind = (token, at) => token[0] === '"' ? (tokens[at + 1] === ":" ? "t-name" : "t-string") : /^-?\d/.test(token) ? "t-number" :
    /^(true|false|null)$/.test(token) ? "t-literal" : "";
  return [tokens.map((token, at) => [gaps[at], say(kind(token, at), token)]), gaps.at(-1)];
}

function textBox(text, {isHighlighted, readonly, oninput}) {
  const area = h("textarea", {"aria-label": "Value", readonly, wrap: isHighlighted ? "off" : "soft", autocapitalize: "off", spellcheck: "false"});
  area.value = text;
  area.setSelectionRange(0, 0);
  area.addEventListener("input", oninput);
  if (!isHighlighted) return {area, element: h("div", {class: "code editor"}, area)};
  const painted = h("div", {class: "painted", "aria-hidden": "true"}), gutter = h("div", {class: "gutter", "aria-hidden": "true"});
  const element = h("div", {class: "code editor json"}, painted, gutter, area);
  let lines = area.value.split("\n");
  element.style.setProperty("--gutter", `${String(lines.length).length + 3}ch`);
  const paint = () => {
    const first = Math.max(0, Math.floor(area.scrollTop / LINE_PX)), shown = lines.slice(first, first + Math.ceil(area.clientHeight / LINE_PX) + 1);
    fill(painted, shown.map(line => [highlight(line), "\n"]));
    gutter.textContent = shown.map((_, at) => first + at + 1).join("\n");
    painted.style.translate = `${-area.scrollLeft}px ${first * LINE_PX - area.scrollTop}px`;
    gutter.style.translate = `0 ${first * LINE_PX - area.scrollTop}px`;
  };
  area.addEventListener("input", () => {
    lines = area.value.split("\n");
    paint();
  });
  area.onscroll = paint;
  new ResizeObserver(paint).observe(area);
  return {area, element};
}

const lineAt = (text, offset) => text.slice(0, offset).split("\n").length - 1;

// The caret as the number of visible characters before it, because formatting a saved value again may change its whitespace.
function positionIn({value, selectionStart, scrollTop}) {
  return {characters: value.slice(0, selectionStart).replace(/\s/g, "").length, line: lineAt(value, selectionStart), scrollTop};
}

function moveTo(area, {characters, line, scrollTop}) {
  const text = area.value;
  let caret = 0;
  for (let left = characters; left > 0 && caret < text.length; caret++) left -= /\S/.test(text[caret]);
  area.setSelectionRange(caret, caret);
  area.focus({preventScroll: true});
  const above = Math.max(0, Math.min(line * LINE_PX - scrollTop, area.clientHeight - 2 * LINE_PX));
  area.scrollTop = area.wrap === "off" ? lineAt(text, caret) * LINE_PX - above : scrollTop;
}

// `value` is {text, encoding} from the server. `content()` returns the text to save, in the same encoding.
export function valueEditor(value, {readonly, oninput}) {
  const views = value.encoding === "base64" ? ["Hex", "Base64"] : isJson(value.text) ? ["Formatted", "Raw"] : ["Text"];
  const element = h("div", {class: "pane"});
  // `base` is the content when the current view was opened, and `shown` is the text that the view displayed for it.
  let base = value.text, shown = null, area = null, merge = null;
  const isTouched = () => area !== null && area.value !== shown;
  const content = () => isTouched() ? merge(base, area.value) : base;
  const show = view => {
    base = content();
    area = null;
    if (view === "Hex") {
      const bytes = bytesOf(base);
      return fill(element, bytes ? binaryView(bytes) : remark("problem", "The edited text is not valid base64."));
    }
    const isFormatted = view === "Formatted" && isJson(base);
    const box = textBox(isFormatted ? formatJson(base, EXPANDED_LINES_MAX) : base, {isHighlighted: view === "Formatted", readonly, oninput});
    [area, shown, merge] = [box.area, box.area.value, isFormatted ? mergeJson : mergeText];
    fill(element, box.element);
  };
  show(views[0]);
  return {
    element, content,
    switcher: views.length > 1 && switcher("Value format", views, show),
    position: () => area && positionIn(area),
    moveTo: position => area && moveTo(area, position),
    hasEdits: () => base !== value.text || isTouched(),
  };
}
