// Remembers, for each entry of the browser's history, how far the page was scrolled and how much of its lists was loaded.
// The browser cannot restore the position by itself, because a page is empty until its content has arrived.

const VISITS_MAX = 100;
const visits = new Map(), selections = new Map();
let current = null, restoring = new AbortController();

history.scrollRestoration = "manual";

// Return the number of loaded pages of each list in the current visit.
export const loadedPages = () => current.pages;

// Return the names that are selected in one of the page's lists. They outlast a reload of the list, but not of the page.
export const selectedNames = (key = "") => selections.get(key) ?? selections.set(key, new Set()).get(key);

// Call `render`, which fills `view`, and scroll to where the user left this entry of the history.
export function showVisit(view, render) {
  const previous = current;
  if (previous && restoring.signal.aborted) previous.top = scrollY;
  restoring.abort();
  const id = history.state?.visit ?? Math.random();
  history.replaceState({visit: id}, "");
  current = visits.get(id) ?? {top: 0, pages: new Map()};
  visits.set(id, current);
  if (visits.size > VISITS_MAX) visits.delete(visits.keys().next().value);
  selections.clear();
  render();
  if (current === previous) return;
  scrollTo(0, 0);
  if (current.top) scrollWhenLoaded(view, current.top);
}

function scrollWhenLoaded(view, top) {
  restoring = new AbortController();
  const {signal} = restoring;
  const scroll = () => {
    scrollTo(0, top);
    if (!view.querySelector(".loading")) restoring.abort();
  };
  const observer = new MutationObserver(scroll);
  observer.observe(view, {childList: true, subtree: true});
  signal.addEventListener("abort", () => observer.disconnect());
  for (const type of ["wheel", "pointerdown", "keydown"]) addEventListener(type, () => restoring.abort(), {signal});
  scroll();
}
