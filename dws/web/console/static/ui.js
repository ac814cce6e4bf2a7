// Small building blocks. Strings always become text nodes, so names and messages are never markup.

import {commandHint} from "./commands.js";
import {make} from "./dashboard/dom.js";
import {inFormWords} from "./error_wording.js";
import {baseName, hrefOf, parentOf, refresh, visible} from "./routing.js";

// Like `make`, but an attribute such as `onclick` adds a listener, and children may be nested arrays or falsy.
export function el(tag, attributes = {}, ...children) {
  const entries = Object.entries(attributes);
  const node = make(tag, Object.fromEntries(entries.filter(([name]) => !name.startsWith("on"))));
  for (const [name, listener] of entries) if (name.startsWith("on")) node.addEventListener(name.slice(2), listener);
  return fill(node, children);
}

export function fill(node, ...children) {
  node.replaceChildren(...children.flat(Infinity).filter(Boolean));
  return node;
}

export const text = value => el("span", {class: "text"}, value);
export const note = (...children) => el("p", {class: "note"}, children);
export const sub = value => value && el("span", {class: "sub text"}, value);
export const pill = (label, tone = "") => el("span", {class: `pill ${tone}`}, label);
export const declared = ({declared_by: file}) => sub(file && `Declared in the file “${file}”, which wins at the next dws apply`);
export const actions = (...buttons) => el("div", {class: "actions"}, buttons);
export const link = (label, page, parameters) => el("a", {href: hrefOf(page, parameters), class: "text"}, typeof label === "string" ? visible(label) : label);
export const linkButton = (label, page, parameters) => el("a", {href: hrefOf(page, parameters), class: "button"}, label);
export const message = (tone, ...children) => el("div", {class: `message ${tone}`, role: tone === "bad" && "alert"}, children);
export const warnings = texts => texts.map(each => message("warn", text(inFormWords(each))));

// Hosted sites are untrusted, so they get no reference to the console's window.
export const siteLink = (label, url, className = "text") =>
  el("a", {href: url, class: className, target: "_blank", rel: "noopener noreferrer"}, label);

// `subject` tells a screen reader which row a button belongs to. If the action fails, the page says why.
// Clicks are ignored while the action runs.
export function button(label, action, className = "", subject = "") {
  let pending = null;
  const onclick = () => pending ??= Promise.resolve().then(action).catch(notifyOfError).finally(() => pending = null);
  return el("button", {type: "button", class: className, onclick, "aria-label": subject ? `${label} ${subject}` : null}, label);
}

export const field = (label, control, hint) => el("label", {class: "field"}, el("span", {}, label), control, hint && sub(hint));
export const checkbox = (label, control, hint) => el("label", {class: "check"}, control, el("span", {}, label, sub(hint)));
export const input = (name, attributes) => el("input", {name, autocomplete: "off", spellcheck: "false", autocapitalize: "off", ...attributes});
export const select = (name, options, chosen) =>
  el("select", {name}, options.map(([value, label]) => el("option", {value, selected: value === chosen}, label)));

export const details = pairs =>
  el("dl", {class: "details"}, pairs.filter(Boolean).map(([name, value]) => [el("dt", {}, name), el("dd", {class: "text"}, value)]));

// Return true if the text was copied. Without HTTPS there is no clipboard API, but the older command still works.
export async function copyText(value) {
  if (navigator.clipboard) return navigator.clipboard.writeText(value).then(() => true, () => false);
  const supply = event => {
    event.clipboardData.setData("text/plain", value);
    event.preventDefault();
  };
  addEventListener("copy", supply);
  const isCopied = document.execCommand("copy");
  removeEventListener("copy", supply);
  return isCopied;
}

export function copyable(label, value, hint) {
  const code = el("code", {class: "text"}, value);
  const copy = button("Copy", async () => {
    getSelection().selectAllChildren(code);
    if (await copyText(value)) copy.textContent = "Copied";
  }, "quiet", label.toLowerCase());
  return el("div", {class: "copyable", "data-kind": label.toLowerCase()}, el("span", {}, label), el("div", {}, code, sub(hint)), copy);
}

export const command = line => line && copyable("Command", line, commandHint());

export const card = (title, controls, ...children) =>
  el("section", {class: "card", "aria-label": title}, el("div", {class: "head"}, el("h2", {}, title), controls), children);

export const heading = (title, {crumbs, about, buttons} = {}) => el("div", {class: "heading"},
  el("div", {class: "title"},
    crumbs && el("nav", {class: "crumbs", "aria-label": "Location"}, crumbs),
    el("h1", {tabindex: "-1", class: "text"}, title),
    about && el("p", {class: "about"}, about)),
  buttons);

// Return links to the folders above a file or folder, as far as the user may read them.
export function crumbsTo(name, session, [label, page]) {
  const crumbs = [];
  for (let folder = parentOf(name); folder.length > 1; folder = parentOf(folder)) {
    if (session.folders.some(granted => folder.startsWith(granted))) crumbs.unshift(link(baseName(folder), page, {path: folder}));
  }
  return [link(label, page), crumbs];
}

export const notifyOfError = error => notify(inFormWords(error.message), {tone: "bad"});

// Report the outcome of an action at the top of the page, until the user goes to another page.
export function notify(outcome, {tone = "good", line, more = [], reverse, offer} = {}) {
  const region = fill(document.getElementById("notice"), message(tone, actions(outcome, reverse && button("Undo this", reverse), offer), line && command(line)), warnings(more));
  region.scrollIntoView({block: "nearest"});
}

// Show the page again with the result of a change, and report its outcome like `notify`.
export function reportChange(outcome, options) {
  refresh();
  notify(outcome, options);
}
