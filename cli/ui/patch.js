// Updates content in place, so that the focus, the scroll position and a click in progress stay with their element.

import {h} from "./dom.js";

// A link, and the row that it starts, never turns into another link.
function identify(node) {
  const link = node.matches?.("tr, li, td > div") ? node.querySelector("a") : node;
  return `${node.nodeName} ${link?.href ?? ""}`;
}

function patchNode(node, wanted) {
  if (node.isEqualNode(wanted)) return node;
  if (node.nodeType === Node.TEXT_NODE) return Object.assign(node, {data: wanted.data});
  for (const name of node.getAttributeNames()) if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  for (const {name, value} of wanted.attributes) node.setAttribute(name, value);
  patchChildren(node, wanted);
  return node;
}

function patchChildren(parent, wantedParent) {
  const unused = Map.groupBy([...parent.childNodes].reverse(), identify);
  const children = [...wantedParent.childNodes].map(wanted => {
    const node = unused.get(identify(wanted))?.pop();
    return node ? patchNode(node, wanted) : wanted;
  });
  for (const node of [...unused.values()].flat()) node.remove();

  // A node loses the focus if it is moved, so the others move around it.
  let next = parent.firstChild;
  for (const child of children) {
    if (child === next || child.contains(document.activeElement)) next = child.nextSibling;
    else parent.insertBefore(child, next);
  }
}

// Like `setChildren`, for content that refreshes automatically. Event handlers are not updated.
export const refreshChildren = (element, ...children) => patchChildren(element, h("div", {}, children));

const labelOf = control => control.ariaLabel ?? control.firstChild?.textContent;

// For controls with event handlers: runs `rebuild`, and then focuses the successor of the focused control.
export function keepFocus(container, rebuild) {
  const focused = container.contains(document.activeElement) && document.activeElement;
  rebuild();
  if (!focused || document.activeElement !== document.body) return;
  const candidates = [...container.getElementsByTagName(focused.tagName)];
  candidates.find(control => labelOf(control) === labelOf(focused))?.focus({preventScroll: true});
}
