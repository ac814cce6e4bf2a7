// Access keys, share links, bucket settings and the audit log for an admin. A customer sees only their own key and links.

import {get} from "../api.js";
import {dws, periodArgument} from "../commands.js";
import {DATE, loader, pagedTable} from "../lists.js";
import {card, command, details, el, fill, heading, select, text} from "../ui.js";
import {DAY_S, date, exactDate, period} from "../wording.js";
import {bucketsCard} from "./buckets.js";
import {grantsText, keysCard} from "./keys.js";
import {linksCard} from "./links.js";

const AUDIT_PERIODS = [1, 7, 30, 400].map(days => days * DAY_S);
const AUDIT_COLUMNS = ["Action", "Target", "Details", "Author", ["Time", DATE]];

export const accessPage = ({session}) =>
  [heading("Access"), session.is_admin ? [keysCard(session), linksCard(), bucketsCard(session), auditCard()] : [ownKeyCard(session.key), linksCard()]];

const ownKeyCard = key => card("Your access key", null, details([
  ["Name", key.name], ["Id", key.id], ["Grants", grantsText(key)], ["Expires", key.expires_at ? date(key.expires_at) : "never"],
]));

function auditCard() {
  const range = select("range", AUDIT_PERIODS.map(each => [each, `Last ${period(each)}`]), 7 * DAY_S);
  const content = el("div", {class: "loader"});
  const rowsOf = page => page.entries.map(entry => [text(entry.action), text(entry.target), entry.detail && text(entry.detail), text(entry.by), exactDate(entry.at)]);
  const show = () => {
    const since = Date.now() / 1000 - range.value, load = cursor => get("audit", {since, cursor});
    fill(content, loader(load, first => pagedTable(AUDIT_COLUMNS, first, load, rowsOf, "Nothing was changed in this period.")),
      command(dws("audit", "--since", periodArgument(Number(range.value)))));
  };
  range.ariaLabel = "Period of the audit log";
  range.addEventListener("change", show);
  show();
  return card("Audit log", range, content);
}
