// DOM construction and API requests.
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
export const svg = (tag, attributes, ...children) => build(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
export const say = (kind, ...text) => h("span", {class: kind}, text);
export const remark = (kind, ...text) => h("p", {class: kind}, text);

export function fill(element, ...children) {
  element.replaceChildren();
  build(element, {}, children);
}

// Like `fill`, for content that refreshes automatically.
// Preserves keyboard focus, and skips the update while text is selected.
export function refill(element, ...children) {
  const selection = getSelection();
  if (!selection.isCollapsed && element.contains(selection.anchorNode)) return;
  const focused = element.contains(document.activeElement) && document.activeElement.getAttribute("href");
  fill(element, children);
  if (focused) [...element.querySelectorAll("a")].find(link => link.getAttribute("href") === focused)?.focus({preventScroll: true});
}

export async function ask(name, query = {}, {change, signal} = {}) {
  const options = change ? {method: "POST", headers: {"Content-Type": "application/json"}, body: JSON.stringify(change)} : {signal};
  let answer;
  try {
    answer = await (await fetch(`${name}?${new URLSearchParams(query)}`, options)).json();
  } catch {
    throw new Error("`danube-raft ui` is not responding: restart it and open the URL that it prints");
  }
  if (answer.error != null) throw Object.assign(new Error(answer.error), {kind: answer.kind});
  return answer;
}

// Each column is [heading, class, function that renders a row's cell].
export function table(columns, rows, ifEmpty) {
  if (!rows.length) return remark("faint", ifEmpty);
  return h("table", {},
    h("thead", {}, h("tr", {}, columns.map(([name, kind]) => h("th", {class: kind, scope: "col"}, name)))),
    h("tbody", {}, rows.map(row => h("tr", {}, columns.map(([name, kind, cell]) => h("td", {class: kind, "data-name": name}, cell(row)))))));
}

export const button = (text, onclick, attributes = {}) => h("button", {type: "button", onclick, ...attributes}, text);

// A group of buttons of which one is pressed. `choose` gets the name of the clicked button.
export function switcher(label, names, choose) {
  const press = chosen => buttons.forEach(each => each.setAttribute("aria-pressed", each.textContent === chosen));
  const buttons = names.map(name => button(name, () => {
    press(name);
    choose(name);
  }));
  press(names[0]);
  return h("div", {class: "switcher", role: "group", "aria-label": label}, buttons);
}
