// The recent refused and failed requests of a site, a bucket, an access key or the whole cluster.

import {get} from "../api.js";
import {dws} from "../commands.js";
import {openDialog} from "../dialog.js";
import {DATE, loader, table} from "../lists.js";
import {actions, button, card, checkbox, command, el, fill, input, pill, sub, text, warnings} from "../ui.js";
import {exactDate} from "../wording.js";

const COLUMNS = ["Request", "Status", ["Reason", "over"], "Sender", ["Time", DATE]];

// Asking without the right would itself be logged as a refusal of the user's key.
const mayRead = (session, folder) => session.log_folders.some(granted => folder.startsWith(granted));

export const siteRequestsCard = (session, site) => mayRead(session, site) && requestsCard({site});

// `path` is any folder, but only those at the top level get a card.
export const bucketRequestsCard = (session, path) => /^\/[^/]+\/$/.test(path) && mayRead(session, path) && requestsCard({bucket: path.slice(1, -1)});

export const keyRequestsButton = ({name, seen}) =>
  button("Requests", () => openDialog(`Recent requests with ${name}`, {body: requestList({key: name}, seen)}), "quiet", `with ${name}`);

// Without a filter, the list also has the warnings of the hosts' processes.
export const requestsCard = filter => card(filter ? "Recent requests" : "Recent requests and warnings", ...requestList(filter));

// Return the controls and the list.
function requestList(filter = {}, seen) {
  const all = input("all", {type: "checkbox"}), content = el("div", {class: "loader"});
  const render = page => [
    warnings(page.warnings),
    el("div", {class: "requests", tabindex: "0", role: "group", "aria-label": "Requests, newest first"},
      table(COLUMNS, page.entries.map(row), `There are no recent ${all.checked ? "" : "refused or failed "}requests.`)),
  ];
  const show = () => fill(content, loader(() => get("logs", {...filter, all: all.checked, seen}), render),
    command(dws("logs", all.checked && "--all", Object.entries(filter).map(([name, value]) => [`--${name}`, value]))));
  all.addEventListener("change", show);
  return [actions(checkbox("Show successful requests", all), button("Refresh", show)), show()];
}

function row(entry) {
  const time = [exactDate(entry.at), sub(`on ${entry.host}`)];
  if (entry.kind === "warning") return [text(entry.node), pill(entry.level, entry.level === "warning" ? "warn" : "bad"), text(entry.text), "", time];
  return [
    [text(`${entry.method} ${entry.path}`), sub(entry.bucket ? `bucket ${entry.bucket}` : entry.proxy ? `proxy ${entry.proxy}` : entry.domain)],
    pill(String(entry.status), entry.status >= 500 ? "bad" : entry.status >= 400 || entry.reason ? "warn" : "good"),
    entry.reason && text(entry.reason), [text(entry.address), sub(entry.key && `key ${entry.key}`)], time,
  ];
}
