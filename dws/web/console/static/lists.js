// Content that is loaded from the API, with its loading, empty and error states.

import {inFormWords} from "./error_wording.js";
import {button, el, fill} from "./ui.js";
import {loadedPages} from "./visits.js";

export const loadingState = () => el("div", {class: "state-message loading", role: "status"}, "Loading…");
export const emptyState = (...children) => el("div", {class: "state-message"}, el("p", {}, children));
const errorState = (error, retry) =>
  el("div", {class: "state-message", role: "alert"}, el("p", {}, inFormWords(error.message)), button("Try again", retry));

// Return an element that shows `render(await load())`. Its method `reload` fetches the content again.
export function loader(load, render) {
  const node = el("div", {class: "loader"}, loadingState());
  let latest = 0;
  node.reload = async () => {
    const number = ++latest;
    const retry = () => fill(node, loadingState()).reload();
    const content = await load().then(render).catch(error => errorState(error, retry));
    if (number === latest) replaceKeepingInput(node, content);
  };
  node.reload();
  return node;
}

// Replace a node's content without disturbing someone who is typing a search or selecting rows in it.
function replaceKeepingInput(node, content) {
  const searches = () => [...node.querySelectorAll("[type=search]")], typed = searches();
  const focused = node.contains(document.activeElement) && document.activeElement;
  fill(node, content);
  searches().forEach((box, index) => typed[index] && box.replaceWith(typed[index]));
  if (!focused) return;
  const twin = focused.ariaLabel && node.querySelector(`[aria-label="${CSS.escape(focused.ariaLabel)}"]`);
  (focused.isConnected ? focused : twin)?.focus({preventScroll: true});
}

// A column is a label, [label, class], or [label, class, {href, direction}] if it sorts. The first cell of each row is its header.
const columnOf = column => Array.isArray(column) ? column : [column, ""];
export const NUMBER = "n", DATE = "date";
export const BUTTONS = ["Actions", "buttons plain"];

function row(columns, cells) {
  return el("tr", {role: "row"}, cells.map((content, index) => {
    const [label, className] = columnOf(columns[index]);
    return index ? el("td", {role: "cell", class: className, "data-label": label}, content) : el("th", {role: "rowheader", scope: "row"}, content);
  }));
}

// Return a table of `rows`, or the sentence `empty` if there are none.
export function table(columns, rows, empty) {
  if (!rows.length) return emptyState(empty);
  const headers = columns.map(columnOf).map(([label, className, sorting]) => el("th", {role: "columnheader", scope: "col", class: className, "aria-sort": sorting?.direction},
    className === BUTTONS[1] ? el("span", {class: "unseen"}, label) : sorting ? el("a", {href: sorting.href}, label) : label));
  return el("table", {class: "fold list", role: "table"},
    el("thead", {role: "rowgroup"}, el("tr", {role: "row"}, headers)),
    el("tbody", {role: "rowgroup"}, rows.map(cells => row(columns, cells))));
}

// Return a table of the API's page `first`, with a button that appends the page `load(cursor)`.
// When the user comes back, as many pages are loaded as before. `key` tells apart the tables of one page.
export function pagedTable(columns, first, load, rowsOf, empty, key = "") {
  const list = el("div"), footer = el("div", {class: "more"}), remembered = loadedPages();
  let pages = 0;
  const append = page => {
    const rows = rowsOf(page), body = list.querySelector("tbody");
    if (body) body.append(...rows.map(cells => row(columns, cells)));
    else fill(list, table(columns, rows, page.cursor ? "Nothing was found so far." : empty));
    fill(footer, page.cursor && button("Show more", () => showMore(page.cursor)));
    pages += 1;
    if (pages >= (remembered.get(key) ?? 0)) remembered.set(key, pages);
    else if (page.cursor && remembered === loadedPages()) showMore(page.cursor, {isRestoring: true});
  };
  const showMore = async (cursor, {isRestoring = false} = {}) => {
    const shown = list.querySelectorAll("tbody tr").length;
    fill(footer, loadingState());
    try {
      append(await load(cursor));
      if (!isRestoring) (list.querySelector(`tbody tr:nth-child(${shown + 1}) :is(a, button)`) ?? footer.querySelector("button"))?.focus();
    } catch (error) {
      fill(footer, errorState(error, () => showMore(cursor)));
    }
  };
  append(first);
  return [list, footer];
}

// A short list of [tone, verb, name] changes. `total` may be larger than the list.
export const changeList = (changes, total) => el("ul", {class: "changes", tabindex: "0", "aria-label": "Changes"},
  changes.map(([tone, verb, name]) => el("li", {}, el("span", {class: `pill ${tone}`}, verb), el("span", {class: "text"}, name))),
  total > changes.length && el("li", {class: "note"}, `and ${(total - changes.length).toLocaleString("en")} more`));
