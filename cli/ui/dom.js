// DOM construction.
//
// Everything from the store reaches the document through `h` as a text node. No script parses markup.

export const $ = id => document.getElementById(id);

function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element[name] = value;
    else if (value !== false && value != null) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(Infinity).filter(child => child != null && child !== false));
  return element;
}
export const h = (tag, attributes = {}, ...children) => build(document.createElement(tag), attributes, children);
export const svg = (tag, attributes, ...children) =>
  build(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
export const span = (className, ...text) => h("span", {class: className}, text);
export const paragraph = (className, ...text) => h("p", {class: className}, text);

export function setChildren(element, ...children) {
  element.replaceChildren();
  build(element, {}, children);
}

// Each column is [heading, class, function that renders a row's cell].
export function table(columns, rows, emptyText) {
  if (!rows.length) return paragraph("faint", emptyText);
  return h(
    "table",
    {},
    h(
      "thead",
      {},
      h(
        "tr",
        {},
        columns.map(([name, className]) => h("th", {class: className, scope: "col"}, name)),
      ),
    ),
    h(
      "tbody",
      {},
      rows.map(row =>
        h(
          "tr",
          {},
          columns.map(([name, className, cell]) => h("td", {class: className, "data-name": name}, cell(row))),
        ),
      ),
    ),
  );
}

export const button = (text, onclick, attributes = {}) => h("button", {type: "button", onclick, ...attributes}, text);

// A group of buttons of which one is pressed. `onSelect` gets the name of the clicked button.
export function switcher(label, names, onSelect, pressedName = names[0]) {
  const markPressed = selectedName =>
    buttons.forEach(each => each.setAttribute("aria-pressed", each.textContent === selectedName));
  const buttons = names.map(name =>
    button(name, () => {
      markPressed(name);
      onSelect(name);
    }),
  );
  markPressed(pressedName);
  return h("div", {class: "switcher", role: "group", "aria-label": label}, buttons);
}
