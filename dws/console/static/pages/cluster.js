// The findings of `dws doctor`, above the dashboard that the gateways also serve.

import {get} from "../api.js";
import {dws} from "../commands.js";
import {$} from "../dashboard/dom.js";
import {startDashboard} from "../dashboard/feed.js";
import {EventStream} from "../event_stream.js";
import {emptyState, loader} from "../lists.js";
import {button, card, command, el, fill, heading, note, pill, text} from "../ui.js";
import {exactDate} from "../wording.js";

export function clusterPage({signal}) {
  const stop = startDashboard(query => new EventStream(`/api/events${query}`));
  $("live-panels").hidden = false;
  signal.addEventListener("abort", () => {
    stop();
    $("live-panels").hidden = true;
  });
  const content = el("div"), check = () => fill(content, loader(() => get("doctor"), findings));
  return [heading("Cluster"), card("Health", button("Check again", check), check(), command(dws("doctor")))];
}

const findings = ({problems, notices}) => [
  problems.length ? note(`Checked on ${exactDate(Date.now() / 1000)}.`)
    : emptyState(pill("healthy", "good"), ` No problems were found on ${exactDate(Date.now() / 1000)}.`),
  [...problems, ...notices].map(finding => el("div", {class: "finding"},
    pill(finding.level, finding.level === "problem" ? "bad" : "warn"),
    el("span", {}, el("strong", {class: "text"}, `${finding.where}: `), text(finding.text)),
    note(text(`Remedy: ${finding.next}`)))),
];
