// Signs the user in, and shows the page that the address names.

import {get, takeSignOutReason} from "./api.js";
import {showBulkChanges} from "./bulk_changes.js";
import {showCommandsFor} from "./commands.js";
import {$} from "./dashboard/dom.js";
import {closeIdleDialogs} from "./dialog.js";
import {watchChanges} from "./hosts_behind.js";
import {emptyState, loader} from "./lists.js";
import {accessPage} from "./pages/access.js";
import {bucketsPage} from "./pages/buckets.js";
import {clusterPage} from "./pages/cluster.js";
import {filePage} from "./pages/file.js";
import {folderPage} from "./pages/folder.js";
import {historyPage} from "./pages/history.js";
import {loginPage} from "./pages/login.js";
import {proxiesPage} from "./pages/proxies.js";
import {proxyPage} from "./pages/proxy.js";
import {sitePage} from "./pages/site.js";
import {sitesPage} from "./pages/sites.js";
import {currentRoute, hrefOf} from "./routing.js";
import {button, el, fill, heading} from "./ui.js";
import {signOutAfterUploads} from "./upload_panel.js";
import {showVisit} from "./visits.js";

// Each page gets {session, parameters, signal}, and returns its content. The signal aborts when the user leaves.
const PAGES = new Map([
  ["files", context => (context.parameters.name ? filePage : context.parameters.path ? folderPage : bucketsPage)(context)],
  ["history", historyPage],
  ["sites", context => (context.parameters.site ? sitePage : sitesPage)(context)],
  ["proxies", context => (context.parameters.name ? proxyPage : proxiesPage)(context)],
  ["access", accessPage],
  ["cluster", clusterPage],
]);
const ADMIN_PAGES = ["proxies", "cluster"];

let leaving = new AbortController();

const pagesFor = session => [...PAGES.keys()].filter(page => !ADMIN_PAGES.includes(page) || session.is_admin);
const focusHeading = () => document.querySelector("h1")?.focus({preventScroll: true});

function show(session) {
  const {page: named, parameters} = currentRoute();
  const page = named || (session.folders.length ? "files" : "sites");
  showBulkChanges();
  leaving.abort();
  leaving = new AbortController();
  fill($("navigation"), pagesFor(session).map(each =>
    el("a", {href: hrefOf(each), "aria-current": each === page && "page"}, each[0].toUpperCase() + each.slice(1))));
  showVisit($("view"), () => fill($("view"), pagesFor(session).includes(page) ? PAGES.get(page)({session, parameters, signal: leaving.signal})
    : [heading("Not found"), emptyState("There is no such page, or your key may not open it.")]));
  document.title = `${document.querySelector("h1").textContent} · dws console`;
}

function start(session) {
  showCommandsFor(session);
  watchChanges();
  fill($("account"), el("span", {}, session.key?.name ?? "no keys: local access"), session.key && button("Sign out", signOutAfterUploads));
  addEventListener("dws-refresh", () => { show(session); focusHeading(); });
  addEventListener("hashchange", () => {
    closeIdleDialogs();
    fill($("notice"));
    show(session);
    focusHeading();
  });
  show(session);
}

// Without this, a browser would open a file that is dropped on a page that takes none.
for (const type of ["dragover", "drop"]) addEventListener(type, event => event.dataTransfer.types.includes("Files") && event.preventDefault());
$("skip").addEventListener("click", focusHeading);

const reason = takeSignOutReason();
const sessionOrNull = () => get("session").catch(error => error.status === 401 ? null : Promise.reject(error));
fill($("view"), loader(sessionOrNull, session => session ? start(session) : loginPage(reason, start)));
