// Shows one update of the cluster's state in the panels of panels.html.

import {Chart} from "./chart.js";
import {$, known, make, write} from "./dom.js";
import {bytes, count, many, percent, span, time} from "./format.js";
import {buildApp, buildBalancer, buildChoice, buildFrontEnd, buildHot, buildServer, fill, showApp, showBalancer, showFrontEnd, showServer} from "./tables.js";

// The kind of process that serves this page: "gateway" or "console".
export const SOURCE = document.body.dataset.source;
const IS_GATEWAY = SOURCE === "gateway";

// The console is for the cluster's owner, who rarely needs to know how requests are routed.
if (!IS_GATEWAY) {
  const cards = make("div", {class: "grid"}, ...document.querySelectorAll("[data-internal]"));
  $("contact").before($("lost"));
  $("tiles").parentNode.append(make("details", {id: "internals"}, make("summary", {text: "Servers, copies and routing"}), cards));
}

const charts = [
  new Chart("rates", "Requests per second", 1, [{key: "served", label: "files served"},
    {key: "lookups", label: "lookups"}, ...IS_GATEWAY ? [{key: "redirects", label: "this gateway"}] : []], count, 3,
    "No requests in the last five minutes"),
  new Chart("times", "Server response time", 1, [{key: "p50", label: "median"},
    {key: "p95", label: "p95"}, {key: "p99", label: "p99"}], time, 3e-4,
    "No files served to browsers in the last five minutes"),
];

const tileParts = {};
for (const [key, label] of [["served", "Requests/s"], ["p50", "Response time"], ["redirect", "Gateway time"],
    ["failed", "Failed/s"], ["alive", "Servers alive"], ["pages", "Files"]]) {
  const big = make("span", {class: "big", text: "–"}), small = make("span", {class: "small"});
  tileParts[key] = {big, small};
  $("tiles").append(make("div", {class: "tile", hidden: ["redirect", "pages"].includes(key) && !IS_GATEWAY}, make("dt", {text: label}), make("dd", {}, big, small)));
}
const tile = (key, big, small) => { write(tileParts[key].big, big); write(tileParts[key].small, small); };
const copyParts = ["no copy", "1 copy", "2 copies", "3 or more"].map((label, index) => {
  const piece = make("i", {class: "k" + index});
  const value = make("span", {text: "–"}), share = make("span", {class: "sub"});
  $("copies").append(piece);
  $("repairs").append(make("div", {}, make("dt", {}, make("span", {class: "dot k" + index, "aria-hidden": "true"}), label),
    make("dd", {}, value, share)));
  return {piece, value, share, label};
});
const repairParts = {};
for (const [key, label] of [["orders", "Copies and deletions in progress"], ["open_batches", "Uploads not yet committed"],
    ["garbage", "Records awaiting deletion"], ["hot_pages", "Hot files"], ["too_near", "Files with copies too close together"]]) {
  repairParts[key] = make("dd", {text: "–"});
  $("repairs").append(make("div", {}, make("dt", {text: label}), repairParts[key]));
}

let said = "";
export const say = text => { if (text !== said) { said = text; write($("say"), text); } };
export const showFeed = (feed, points) => {
  const {cluster, now} = feed;
  for (const chart of charts) chart.set(points);
  if (!cluster) {
    write($("about"), IS_GATEWAY ? `gateway ${feed.gateway}` : "waiting for data");
    for (const [id, columns] of [["servers", 8], ["hot", 4], ["choices", 5]]) fill(id, [], "No data received yet.", columns);
    return;
  }
  write($("about"), !IS_GATEWAY ? "the last five minutes"
    : `cluster ${cluster.id} · gateway ${feed.gateway} · policy ${cluster.policy} · balancer up ${span(cluster.uptime)}, epoch ${cluster.epoch}`);
  const states = cluster.states, alive = states.alive || 0;
  const others = Object.entries(states).filter(([name]) => name !== "alive").map(([name, number]) => `${number} ${name}`).join(", ");
  tile("served", count(now.served), IS_GATEWAY ? `${count(now.redirects)}/s at this gateway` : "on all servers");
  tile("p50", time(now.p50), known(now.p99) ? `median; p99 ${time(now.p99)}` : "no recent server requests");
  tile("redirect", time(now.redirect_p50), known(now.redirect_p99) ? `median; p99 ${time(now.redirect_p99)}` : "no recent requests");
  $("failing").hidden = !feed.failing.length;
  write($("failing"), feed.failing.join("\n"));
  tile("failed", count(now.failed), feed.failing.length ? "gateways report failures" : !now.failed ? "no recent failures" : IS_GATEWAY ? "servers and this gateway" : "on all servers");
  tile("alive", `${alive} / ${feed.servers_total}`, others || (feed.servers_total ? "all" : "none has joined yet"));
  tile("pages", count(cluster.pages), `with internal records; ${bytes(cluster.bytes)}, ${many(cluster.copies, "copy", "copies")} each`);
  tileParts.failed.big.classList.toggle("red", now.failed > 0 || feed.failing.length > 0);
  const heaviest = Math.max(0, ...feed.servers.map(each => each.load || 0));
  write($("servers-note"), feed.servers_total > feed.servers.length ? `${feed.servers.length} of ${feed.servers_total} shown: unhealthy first, then the busiest`
    : "reads go to the server with the lowest load");
  fill("servers", feed.servers, "No web server has joined yet.", 8, buildServer, (parts, server) => showServer(parts, server, heaviest));
  $("apps-card").hidden = !feed.apps.length;
  write($("apps-note"), feed.apps_total > feed.apps.length ? `${feed.apps.length} of ${feed.apps_total} shown: unhealthy first, then the busiest`
    : "load: requests in progress, out of capacity");
  fill("apps", feed.apps, "", 8, buildApp, showApp);
  $("balancers-card").hidden = !cluster.balancers.length;
  fill("balancers", cluster.balancers, "", 4, buildBalancer, (parts, balancer) => showBalancer(parts, balancer, cluster.log));
  const frontEnds = feed.front_ends;
  $("front-ends-card").hidden = !frontEnds.length;
  write($("front-ends-note"), feed.front_ends_total > frontEnds.length ? `${frontEnds.length} of ${feed.front_ends_total} shown: unhealthy first` : "");
  fill("front-ends", frontEnds, "", 5, buildFrontEnd, showFrontEnd);
  fill("hot", feed.hot, "No recent visits.", 4, buildHot, (parts, page) => {
    write(parts.name, page.url ?? page.name); write(parts.visits, count(page.visits)); write(parts.sent, bytes(page.bytes)); write(parts.on, count(page.servers));
    write(parts.copies, page.copies ? `hot: ${page.copies[0]} of ${page.copies[1]} copies` : "");
  });
  fill("choices", feed.choices, "No file has been looked up yet.", 5, buildChoice, (parts, choice) => {
    write(parts.name, choice.name); write(parts.version, "version " + choice.version); write(parts.chosen, choice.chosen);
    write(parts.why, choice.reason);
    write(parts.loads, choice.candidates.map(([name, load]) => `${name} ${known(load) && load >= 0 ? time(load) : "–"}`).join(" · "));
    write(parts.ago, span(choice.age));
  });
  const total = cluster.page_copies.reduce((sum, each) => sum + each, 0);
  copyParts.forEach(({piece, value, share}, index) => {
    const number = cluster.page_copies[index];
    piece.style.flexGrow = total ? number / total : 0;
    piece.hidden = !number;
    write(value, count(number));
    write(share, total ? percent(number / total) : "");
  });
  $("copies").setAttribute("aria-label", "Files by live copies: " + copyParts.map(({label}, index) => `${label}: ${cluster.page_copies[index]}`).join(", "));
  const short = cluster.page_copies.slice(0, Math.min(3, cluster.copies)).reduce((sum, each) => sum + each, 0);
  const kept = cluster.kept_versions ? `; includes ${many(cluster.kept_versions, "kept version", "kept versions")}, ${bytes(cluster.kept_bytes)}` : "";
  write($("copies-note"), (!total ? "no files yet" : short ? `${many(short, "file has", "files have")} fewer than ${many(cluster.copies, "copy", "copies")}` : `every file has ${many(cluster.copies, "copy", "copies")}${cluster.page_copies[3] && cluster.copies < 3 ? " or more" : ""}`) + kept);
  for (const key of Object.keys(repairParts)) write(repairParts[key], count(cluster[key]));
  write($("too-near"), !cluster.too_near ? "" : cluster.too_near_waits ? `Spreading these copies is paused: ${cluster.too_near_waits}`
    : "These copies are being spread out" + (known(cluster.too_near_left) ? `, ${span(cluster.too_near_left)} left` : ""));
  const trouble = feed.servers.filter(each => each.state !== "alive").slice(0, 5).map(each => `${each.name} is ${each.state}`);
  if (!feed.error && !cluster.log) say(trouble.length ? trouble.join(", ") : `${many(alive, "server", "servers")} alive`);
};
