// The dashboard's tables. Rows are updated in place, so that focus and text selection are preserved.

import {$, known, make, write} from "./dom.js";
import {bytes, count, percent, span, time} from "./format.js";

const rowsOf = new Map();
export const fill = (id, items, empty, columns, build, update) => {
  const body = $(id);
  const rows = rowsOf.get(id) || [];
  rowsOf.set(id, rows);
  while (rows.length > items.length) rows.pop().row.remove();
  body.querySelector(".nothing")?.remove();
  if (!items.length) {
    body.append(make("tr", {class: "nothing"}, make("td", {class: "empty over plain", colspan: columns, text: empty})));
    return;
  }
  items.forEach((item, index) => {
    if (!rows[index]) { rows[index] = build(); body.append(rows[index].row); }
    update(rows[index], item);
  });
};
const cell = (label, className = "", ...inside) => make("td", {class: className, role: "cell", "data-label": label}, ...inside);
const bar = className => { const fillIn = make("i", {class: className}); return [make("span", {class: "bar", "aria-hidden": "true"}, fillIn), fillIn]; };
const tone = {alive: "good", suspect: "warn", joining: "warn", contested: "bad", dead: "bad", unhealthy: "bad"};
const safeLink = address => {
  try { const url = new URL(address); return /^https?:$/.test(url.protocol) ? url : null; } catch { return null; }
};
export const buildServer = () => {
  const link = make("a"), plain = make("span"), sub = make("span", {class: "sub"}), state = make("span", {class: "pill"});
  const load = make("span"), share = make("span"), rate = make("span"), cpu = make("span"), space = make("span"), records = make("span");
  const note = make("span", {class: "sub"}), place = make("span", {class: "sub"});
  const [loadBar, loadFill] = bar(""), [shareBar, shareFill] = bar(""), [spaceBar, spaceFill] = bar("soft");
  const row = make("tr", {role: "row"}, make("th", {scope: "row", role: "rowheader"}, link, plain, sub, place),
    cell("", "plain state", state, note), cell("Load", "", load, loadBar), cell("Share of requests", "", share, shareBar),
    cell("Files/s", "n", rate), cell("CPU", "n", cpu), cell("Space used", "", space, spaceBar), cell("Records", "n", records));
  return {row, link, plain, sub, place, state, note, load, loadFill, share, shareFill, rate, cpu, space, spaceFill, records};
};
export const showServer = (parts, server, heaviest) => {
  const url = safeLink(server.http);
  parts.link.hidden = !url; parts.plain.hidden = !!url;
  if (url) {
    if (parts.link.getAttribute("href") !== url.href) parts.link.href = url.href;
    write(parts.link, server.name);
  } else write(parts.plain, server.name);
  write(parts.sub, url ? url.host : "no HTTP endpoint");
  write(parts.place, server.place && server.place !== url?.hostname.replace(/[[\]]/g, "") ? `in ${server.place}` : "");
  write(parts.state, server.state);
  parts.state.className = "pill " + (tone[server.state] || "warn");
  const silent = server.state !== "alive" && known(server.silent) ? `no heartbeat for ${span(server.silent)}` : "";
  write(parts.note, [silent, server.note].filter(Boolean).join(", "));
  write(parts.load, known(server.load) ? time(server.load) + (server.waiting ? `, ${count(server.waiting)} queued` : "") : "–");
  parts.loadFill.style.width = known(server.load) && heaviest ? Math.max(2, 100 * server.load / heaviest) + "%" : "0";
  write(parts.share, percent(server.share));
  parts.shareFill.style.width = (server.share || 0) * 100 + "%";
  write(parts.rate, count(server.rate));
  write(parts.cpu, percent(server.cpu));
  const room = server.stored + server.free;
  const metadata = server.metadata ? `, and ${bytes(server.metadata)} of metadata` : "";
  write(parts.space, room ? `${bytes(server.stored)} of ${bytes(room)}${metadata}` : "–");
  parts.spaceFill.style.width = room && server.stored ? Math.max(1.5, 100 * server.stored / room) + "%" : "0";
  write(parts.records, count(server.pages));
};
export const buildApp = () => {
  const name = make("span"), sub = make("span", {class: "sub"}), state = make("span", {class: "pill"}), note = make("span", {class: "sub"});
  const load = make("span"), rate = make("span"), failed = make("span"), p50 = make("span"), p99 = make("span"), cpu = make("span");
  const [loadBar, loadFill] = bar("");
  const row = make("tr", {role: "row"}, make("th", {scope: "row", role: "rowheader"}, name, sub), cell("", "plain state", state, note),
    cell("Load", "", load, loadBar), cell("Requests/s", "n", rate), cell("Errors/s", "n", failed),
    cell("Median", "n", p50), cell("p99", "n", p99), cell("CPU", "n", cpu));
  return {row, name, sub, state, note, load, loadFill, rate, failed, p50, p99, cpu};
};
export const showApp = (parts, app) => {
  const states = Object.entries(app.states);
  write(parts.name, app.name);
  write(parts.sub, `${app.prefix} · ${app.app}`);
  write(parts.state, states.map(([name, number]) => `${number} ${name}`).join(", "));
  parts.state.className = "pill " + (states.length > 1 || app.note ? "warn" : tone[states[0][0]] || "warn");
  write(parts.note, app.note);
  write(parts.load, app.room ? `${count(app.busy)} of ${count(app.room)}` : "–");
  parts.loadFill.style.width = app.room ? Math.min(100, 100 * app.busy / app.room) + "%" : "0";
  write(parts.rate, count(app.rate));
  write(parts.failed, count(app.failed));
  parts.failed.classList.toggle("red", app.failed > 0);
  write(parts.p50, time(app.p50));
  write(parts.p99, time(app.p99));
  write(parts.cpu, percent(app.cpu));
};
const lastSeen = seconds => seconds < 3 ? "now" : span(seconds) + " ago";
export const buildBalancer = () => {
  const name = make("span"), at = make("span", {class: "sub"}), state = make("span", {class: "pill"});
  const behind = make("span"), heard = make("span");
  const row = make("tr", {role: "row"}, make("th", {scope: "row", role: "rowheader"}, name, at), cell("", "plain state", state),
    cell("Log entries behind", "n", behind), cell("Last seen", "n", heard));
  return {row, name, at, state, behind, heard};
};
export const showBalancer = (parts, balancer, trouble) => {
  const leads = balancer.state === "leading";
  write(parts.name, balancer.name);
  write(parts.at, balancer.at);
  write(parts.state, trouble ? "unknown" : balancer.state);
  parts.state.className = "pill " + (trouble ? "warn" : balancer.state === "away" ? "bad" : "good");
  write(parts.behind, leads || trouble ? "–" : count(balancer.behind));
  write(parts.heard, leads ? "–" : lastSeen(balancer.silent));
};
export const buildFrontEnd = () => {
  const name = make("span"), at = make("span", {class: "sub"}), state = make("span", {class: "pill"}), note = make("span", {class: "sub"});
  const serves = make("span"), version = make("span"), heard = make("span");
  const row = make("tr", {role: "row"}, make("th", {scope: "row", role: "rowheader"}, name, at), cell("", "plain state", state, note),
    cell("Serves", "", serves), cell("Version", "n", version), cell("Last seen", "n", heard));
  return {row, name, at, state, note, serves, version, heard};
};
export const showFrontEnd = (parts, frontEnd) => {
  for (const key of ["name", "at", "state", "note", "serves", "version"]) write(parts[key], frontEnd[key]);
  parts.state.className = "pill " + (tone[frontEnd.state] || "warn");
  write(parts.heard, lastSeen(frontEnd.silent));
};
export const buildHot = () => {
  const name = make("span", {class: "name"}), visits = make("td", {class: "n"}), sent = make("td", {class: "n"}), on = make("td", {class: "n"});
  const copies = make("span", {class: "sub"});
  return {row: make("tr", {}, make("th", {scope: "row"}, name, copies), visits, sent, on), name, copies, visits, sent, on};
};
export const buildChoice = () => {
  const name = make("span", {class: "name"}), version = make("span", {class: "sub"}), chosen = make("span");
  const why = make("span"), loads = make("span"), ago = make("span");
  const row = make("tr", {role: "row"}, make("th", {scope: "row", role: "rowheader"}, name, version), cell("Chosen server", "", chosen),
    cell("Reason", "why", why), cell("Load of each candidate", "over", loads), cell("Age", "n", ago));
  return {row, name, version, chosen, why, loads, ago};
};
