// The list of sites.

import {dws} from "../commands.js";
import {bytes, count} from "../dashboard/format.js";
import {NUMBER, table} from "../lists.js";
import {live} from "../live.js";
import {card, command, el, heading, link, pill, sub, text, warnings} from "../ui.js";
import {deployZone} from "./deploy.js";
import {TONES, rulesCard} from "./domains.js";

const COLUMNS = ["Site", "Domains", ["Release", NUMBER], ["Size", NUMBER], ["Requests", NUMBER], ["Sent", NUMBER]];

const problem = ({host, state, reason}) => el("div", {}, pill(`certificate ${state}`, TONES[state]), sub(`${host}: ${reason}`));

const domains = site => [
  text(site.domains.join(", ") || "–"), site.redirects.map(host => sub(`${host} (redirect)`)), site.certificate_problems.map(problem),
];

const row = each => [
  [link(each.site, "sites", {site: each.site}), sub(each.password_for && "needs a password")], domains(each), String(each.release ?? "–"),
  bytes(each.size_bytes), count(each.requests), bytes(each.sent_bytes),
];

export function sitesPage({session, signal}) {
  const list = live("sites", listing =>
    [warnings(listing.warnings), table(COLUMNS, listing.sites.map(row), "There are no sites yet. A folder becomes a site when you deploy to it or give it a domain.")],
  {everyMs: 30_000, timeoutMs: 60_000});
  return [
    heading("Sites", {about: "The totals of requests and bytes cover the last 31 days."}),
    card("Sites", null, list, command(dws("sites"))),
    session.deploy_folders.length > 0 && card("Deploy a site", null, deployZone(session, null, signal)),
    session.is_admin && rulesCard(),
  ];
}
