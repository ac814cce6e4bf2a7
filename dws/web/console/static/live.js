// Content that keeps itself up to date. While it cannot, it is greyed out, and the top of the page says so.

import {open, urlOf} from "./api.js";
import {$} from "./dashboard/dom.js";
import {emptyState, loadingState} from "./lists.js";
import {el, fill} from "./ui.js";
import {exactDate} from "./wording.js";

const TICK_MS = 1000, RETRY_MS = 3000;
// The pause after a request is at least this many times as long as the request, so that a large cluster has little to do.
const PAUSE_FACTOR = 5;
const CONTROLS = "a, button, input, [tabindex]";

// The parts of the current page. The times are those of the wall clock, which also runs while the computer sleeps.
const parts = new Set();

function showContact() {
  const lost = [...parts].filter(part => part.error && part.loadedAt);
  const banner = $("contact"), [what, why] = banner.children;
  banner.hidden = !lost.length;
  if (banner.hidden) return;
  const oldest = exactDate(Math.min(...lost.map(part => part.loadedAt)) / 1000);
  for (const [node, sentence] of [[what, `Lost contact. The grey parts of this page are from ${oldest}.`], [why, `${lost[0].error}. Retrying.`]]) {
    // A screen reader would repeat a sentence that is written again.
    if (node.textContent !== sentence) node.textContent = sentence;
  }
}

function tick() {
  for (const part of parts) {
    if (!part.node.isConnected) parts.delete(part);
    else if (!document.hidden && !part.isLoading && Date.now() >= part.dueAt) part.update();
  }
  showContact();
}

setInterval(tick, TICK_MS);
document.addEventListener("visibilitychange", tick);
addEventListener("hashchange", () => queueMicrotask(tick));

function redraw(node, content) {
  const nameOf = control => control.ariaLabel ?? control.textContent;
  const focused = node.contains(document.activeElement) && nameOf(document.activeElement);
  fill(node, content);
  if (focused) [...node.querySelectorAll(CONTROLS)].find(each => nameOf(each) === focused)?.focus({preventScroll: true});
}

// Return an element that shows `render(document)` for a route of the API, and asks again every `everyMs`.
// `first` is a document that the caller already has. The element's method `reload` discards the current document.
export function live(route, render, {query, first, everyMs = 5000, timeoutMs = 10_000} = {}) {
  const node = el("div", {class: "loader updated"}, loadingState());
  const part = {node, loadedAt: 0, dueAt: 0, error: "", isLoading: false};
  let shown, latest = 0;
  const show = found => {
    if (shown !== (shown = JSON.stringify(found))) redraw(node, render(found));
    Object.assign(part, {loadedAt: Date.now(), error: ""});
  };
  part.update = async ({isOutdated = Date.now() > part.dueAt + 2 * RETRY_MS} = {}) => {
    const number = ++latest, began = Date.now();
    part.isLoading = true;
    node.classList.toggle("outdated", Boolean(part.loadedAt && (isOutdated || part.error)));
    const [found, error] = await open(urlOf(route, query), {signal: AbortSignal.timeout(timeoutMs)})
      .then(response => response.json()).then(document => [document], failure => [null, failure]);
    if (number !== latest) return;
    part.isLoading = false;
    part.dueAt = Date.now() + (error ? RETRY_MS : Math.max(everyMs, PAUSE_FACTOR * (Date.now() - began)));
    if (error) part.error = error.message;
    else show(found);
    if (!part.loadedAt) fill(node, el("div", {role: "alert"}, emptyState(`${part.error}. Retrying.`)));
    node.classList.toggle("outdated", Boolean(part.loadedAt && part.error));
    showContact();
  };
  node.reload = () => part.update({isOutdated: true});
  parts.add(part);
  if (first) {
    show(first);
    part.dueAt = Date.now() + everyMs;
  } else part.update();
  return node;
}
