// The editor for a value.
//
// The text is in an ordinary textarea, so undo, search, input methods and screen readers work. For JSON, the textarea's
// text is transparent, and only the visible lines are painted in colour behind it, so highlighting does not slow down
// with the size of the value.

import {binaryView, decodeBase64} from "./binary.js";
import {h, paragraph, setChildren, span, switcher} from "./dom.js";
import {formatJson, isJson, mergeJson, mergeText, tokenize} from "./layout.js";

const LINE_PX = 20,
  HIGHLIGHT_CHARACTERS_MAX = 5000;
// A textarea lays out all its lines, so JSON with more lines than this is formatted densely to keep typing responsive.
const EXPANDED_LINES_MAX = 5000;

function highlight(line) {
  if (line.length > HIGHLIGHT_CHARACTERS_MAX) return line;
  const {tokens, gaps} = tokenize(line);
  const kind = (token, index) =>
    token[0] === '"'
      ? tokens[index + 1] === ":"
        ? "t-name"
        : "t-string"
      : /^-?\d/.test(token)
        ? "t-number"
        : /^(true|false|null)$/.test(token)
          ? "t-literal"
          : "";
  return [tokens.map((token, index) => [gaps[index], span(kind(token, index), token)]), gaps.at(-1)];
}

function textBox(text, {isHighlighted, readonly, oninput}) {
  const area = h("textarea", {
    "aria-label": "Value",
    readonly,
    wrap: isHighlighted ? "off" : "soft",
    autocapitalize: "off",
    spellcheck: "false",
  });
  area.value = text;
  area.setSelectionRange(0, 0);
  area.addEventListener("input", oninput);
  if (!isHighlighted) return {area, element: h("div", {class: "code editor"}, area)};
  const highlightLayer = h("div", {class: "painted", "aria-hidden": "true"}),
    gutter = h("div", {class: "gutter", "aria-hidden": "true"});
  const element = h("div", {class: "code editor json"}, highlightLayer, gutter, area);
  let lines = area.value.split("\n");
  element.style.setProperty("--gutter", `${String(lines.length).length + 3}ch`);
  const render = () => {
    const first = Math.max(0, Math.floor(area.scrollTop / LINE_PX)),
      displayed = lines.slice(first, first + Math.ceil(area.clientHeight / LINE_PX) + 1);
    setChildren(
      highlightLayer,
      displayed.map(line => [highlight(line), "\n"]),
    );
    gutter.textContent = displayed.map((_, index) => first + index + 1).join("\n");
    highlightLayer.style.translate = `${-area.scrollLeft}px ${first * LINE_PX - area.scrollTop}px`;
    gutter.style.translate = `0 ${first * LINE_PX - area.scrollTop}px`;
  };
  area.addEventListener("input", () => {
    lines = area.value.split("\n");
    render();
  });
  area.onscroll = render;
  new ResizeObserver(render).observe(area);
  return {area, element};
}

const lineAt = (text, offset) => text.slice(0, offset).split("\n").length - 1;

// The caret as the number of visible characters before it, because formatting a saved value again may change its
// whitespace.
function caretPosition({value, selectionStart, scrollTop}) {
  return {
    characters: value.slice(0, selectionStart).replace(/\s/g, "").length,
    line: lineAt(value, selectionStart),
    scrollTop,
  };
}

function moveTo(area, {characters, line, scrollTop}) {
  const text = area.value;
  let caret = 0;
  for (let remaining = characters; remaining > 0 && caret < text.length; caret++) remaining -= /\S/.test(text[caret]);
  area.setSelectionRange(caret, caret);
  area.focus({preventScroll: true});
  const pixelsAbove = Math.max(0, Math.min(line * LINE_PX - scrollTop, area.clientHeight - 2 * LINE_PX));
  area.scrollTop = area.wrap === "off" ? lineAt(text, caret) * LINE_PX - pixelsAbove : scrollTop;
}

// `value` is {text, encoding} from the server. `content()` returns the text to save, in the same encoding.
export function valueEditor(value, {readonly, oninput}) {
  const views = value.encoding === "base64" ? ["Hex", "Base64"] : isJson(value.text) ? ["Formatted", "Raw"] : ["Text"];
  const element = h("div", {class: "pane"});
  // `baseText` is the content when the current view was opened, and `displayed` is the text that the view displayed for
  // it.
  let baseText = value.text,
    displayed = null,
    area = null,
    merge = null;
  const isModified = () => area !== null && area.value !== displayed;
  const content = () => (isModified() ? merge(baseText, area.value) : baseText);
  const show = view => {
    baseText = content();
    area = null;
    if (view === "Hex") {
      const bytes = decodeBase64(baseText);
      return setChildren(
        element,
        bytes ? binaryView(bytes) : paragraph("problem", "The edited text is not valid base64."),
      );
    }
    const isFormatted = view === "Formatted" && isJson(baseText);
    const box = textBox(isFormatted ? formatJson(baseText, EXPANDED_LINES_MAX) : baseText, {
      isHighlighted: view === "Formatted",
      readonly,
      oninput,
    });
    [area, displayed, merge] = [box.area, box.area.value, isFormatted ? mergeJson : mergeText];
    setChildren(element, box.element);
  };
  show(views[0]);
  return {
    element,
    content,
    switcher: views.length > 1 && switcher("Value format", views, show),
    position: () => area && caretPosition(area),
    moveTo: position => area && moveTo(area, position),
    hasEdits: () => baseText !== value.text || isModified(),
  };
}
