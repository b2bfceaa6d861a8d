// The button that copies text to the clipboard.

import {button} from "./dom.js";

const FEEDBACK_MS = 2000;

// Browsers offer `navigator.clipboard` only on HTTPS and on localhost, and users can deny access to it. The copy
// command works everywhere. Its event supplies the text, because a textarea would change line endings.
function copyWithCommand(text) {
  let isCopied = false;
  const supplyText = event => {
    event.clipboardData.setData("text/plain", text);
    event.preventDefault();
    isCopied = true;
  };
  document.addEventListener("copy", supplyText);
  document.execCommand("copy");
  document.removeEventListener("copy", supplyText);
  return isCopied;
}

async function copyText(text) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    return copyWithCommand(text);
  }
}

export function copyButton(label, getText) {
  let timer;
  const copy = async () => {
    const isCopied = await copyText(getText());
    // The feedback must not move the neighbouring buttons.
    element.style.minWidth = `${element.getBoundingClientRect().width}px`;
    element.textContent = isCopied ? "Copied" : "Copy failed";
    clearTimeout(timer);
    timer = setTimeout(() => (element.textContent = label), FEEDBACK_MS);
  };
  const element = button(label, copy, {"aria-live": "polite"});
  return element;
}
