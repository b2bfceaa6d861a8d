// The editor for a value.
//
// The text is in an ordinary textarea, so undo, search, input methods and screen readers work. For JSON and YAML, the
// textarea's text is transparent, and only the visible lines are painted in colour behind it, so a large value does not
// add elements.

import {binaryView, decodeBase64} from "./binary.js";
import {h, paragraph, setChildren, span, switcher} from "./dom.js";
import {formatJson, isJson, mergeText, tokenize} from "./layout.js";
import {INITIAL_STATE, isYaml, scanYamlLine} from "./yaml.js";

const LINE_PX = 20,
  MAX_HIGHLIGHT_CHARACTERS = 5000;
// A textarea lays out all its lines, so JSON with more lines than this is formatted densely to keep typing responsive.
const MAX_EXPANDED_LINES = 5000;

function highlightJson(line) {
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

// A highlighter takes all lines, and returns a function that renders the line with a given index.
const jsonHighlighter = lines => index => highlightJson(lines[index]);

// A line of YAML depends on the lines above it. Each of them is scanned once, when a line below it becomes visible.
function yamlHighlighter(lines) {
  const states = [INITIAL_STATE];
  return index => {
    while (states.length <= index) states.push(scanYamlLine(lines[states.length - 1], states.at(-1)).state);
    return scanYamlLine(lines[index], states[index]).tokens.map(([className, text]) => span(className, text));
  };
}
const HIGHLIGHTERS = {Formatted: jsonHighlighter, YAML: yamlHighlighter};

function textBox(text, {highlighter, readonly, oninput}) {
  const area = h("textarea", {
    "aria-label": "Value",
    readonly,
    wrap: highlighter ? "off" : "soft",
    autocapitalize: "off",
    spellcheck: "false",
  });
  area.value = text;
  area.setSelectionRange(0, 0);
  area.addEventListener("input", oninput);
  if (!highlighter) return {area, element: h("div", {class: "code editor"}, area)};
  const highlightLayer = h("div", {class: "painted", "aria-hidden": "true"}),
    gutter = h("div", {class: "gutter", "aria-hidden": "true"});
  const element = h("div", {class: "code editor highlighted"}, highlightLayer, gutter, area);
  let lines = area.value.split("\n"),
    highlight = highlighter(lines);
  element.style.setProperty("--gutter", `${String(lines.length).length + 3}ch`);
  const render = () => {
    const first = Math.max(0, Math.floor(area.scrollTop / LINE_PX)),
      displayed = lines.slice(first, first + Math.ceil(area.clientHeight / LINE_PX) + 1);
    setChildren(
      highlightLayer,
      displayed.map((line, index) => [line.length > MAX_HIGHLIGHT_CHARACTERS ? line : highlight(first + index), "\n"]),
    );
    gutter.textContent = displayed.map((_, index) => first + index + 1).join("\n");
    highlightLayer.style.translate = `${-area.scrollLeft}px ${first * LINE_PX - area.scrollTop}px`;
    gutter.style.translate = `0 ${first * LINE_PX - area.scrollTop}px`;
  };
  area.addEventListener("input", () => {
    lines = area.value.split("\n");
    highlight = highlighter(lines);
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

function moveTo(area, {characters, line, scrollTop}, takesFocus) {
  const text = area.value;
  let caret = 0;
  for (let remaining = characters; remaining > 0 && caret < text.length; caret++) remaining -= /\S/.test(text[caret]);
  area.setSelectionRange(caret, caret);
  if (takesFocus) area.focus({preventScroll: true});
  const pixelsAbove = Math.max(0, Math.min(line * LINE_PX - scrollTop, area.clientHeight - 2 * LINE_PX));
  area.scrollTop = area.wrap === "off" ? lineAt(text, caret) * LINE_PX - pixelsAbove : scrollTop;
}

function viewNames({text, encoding}, keyName) {
  if (encoding === "base64") return ["Hex", "Base64"];
  if (isJson(text)) return ["Formatted", "Raw"];
  return isYaml(text, keyName) ? ["YAML", "Text"] : ["Text"];
}

// `value` is {text, encoding} from the server. `content()` returns the text to save, in the same encoding: what the
// user has last edited, as it was shown.
export function valueEditor(value, {initialText, keyName, readonly, oninput, view: preferredView, onview}) {
  const views = viewNames(value, keyName),
    firstView = views.includes(preferredView) ? preferredView : views[0];
  const element = h("div", {class: "pane"});
  // `baseText` is the content when the current view was opened, and `displayed` is the text that the view displayed for
  // it.
  let baseText = initialText,
    displayed = null,
    area = null,
    isFormatted = false;
  const isModified = () => area !== null && area.value !== displayed;
  const content = () => (!isModified() ? baseText : isFormatted ? area.value : mergeText(baseText, area.value));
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
    isFormatted = view === "Formatted" && isJson(baseText);
    const box = textBox(isFormatted ? formatJson(baseText, MAX_EXPANDED_LINES) : baseText, {
      highlighter: HIGHLIGHTERS[view],
      readonly,
      oninput,
    });
    [area, displayed] = [box.area, box.area.value];
    setChildren(element, box.element);
  };
  const select = view => {
    show(view);
    onview(view);
  };
  show(firstView);
  return {
    element,
    content,
    switcher: views.length > 1 && switcher("Value format", views, select, firstView),
    position: () => area && caretPosition(area),
    moveTo: (position, takesFocus) => area && moveTo(area, position, takesFocus),
    isReformatted: () => isFormatted && displayed !== baseText,
    hasEdits: () => baseText !== value.text || isModified(),
  };
}
