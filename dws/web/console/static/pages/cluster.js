// The files and sites, the findings of `dws doctor`, the alerts and the last backup, above the dashboard that the gateways also serve.

import {get} from "../api.js";
import {dws} from "../commands.js";
import {$} from "../dashboard/dom.js";
import {startDashboard} from "../dashboard/feed.js";
import {bytes, many} from "../dashboard/format.js";
import {EventStream} from "../event_stream.js";
import {emptyState, loader} from "../lists.js";
import {button, card, command, details, el, fill, heading, note, pill, text} from "../ui.js";
import {date, exactDate} from "../wording.js";
import {alertsCard} from "./alerts.js";
import {requestsCard} from "./requests.js";

export function clusterPage({signal}) {
  const stop = startDashboard(query => new EventStream(`/api/events${query}`));
  $("live-panels").hidden = false;
  signal.addEventListener("abort", () => {
    stop();
    $("live-panels").hidden = true;
  });
  const contents = el("div"), health = el("div"), backup = el("div");
  const check = () => {
    fill(contents, loader(() => get("contents"), overview));
    fill(health, loader(() => get("doctor"), findings));
    fill(backup, loader(() => get("backup"), lastBackup));
  };
  check();
  return [
    heading("Cluster"),
    card("Overview", null, contents, command(dws("status"))),
    card("Health", button("Check again", check), health, command(dws("doctor"))),
    requestsCard(),
    alertsCard(),
    card("Backup", null, backup, command(dws("status"))),
  ];
}

const overview = ({files, size_bytes, free_bytes, sites, space}) => details([
  ["Files", `${files.toLocaleString("en")} (${bytes(size_bytes)})`],
  ["Sites", sites.length.toLocaleString("en")],
  ["Space left", bytes(free_bytes)],
  ["Used by", space.text],
  space.remedy && ["To free space", space.remedy],
]);

const BACKUP_TONES = {ok: "good", failed: "bad", overdue: "bad"};

function lastBackup({backup}) {
  if (!backup) return emptyState("The balancer cannot report on backups, because it cannot reach etcd.");
  const good = backup.last_good;
  return [
    el("div", {class: "finding"}, pill(backup.state, BACKUP_TONES[backup.state] ?? "warn"), text(backup.text)),
    details([
      ["Last success", good ? date(good.finished_at) : "never"],
      good && ["Size", bytes(good.size_bytes)],
      good?.omitted_versions ? ["Left out", many(good.omitted_versions, "older version", "older versions")] : null,
      ["Next backup", backup.is_scheduled ? `due on ${date(backup.due_at)}` : "not scheduled"],
    ]),
  ];
}

const findings = ({problems, notices}) => [
  problems.length ? note(`Checked on ${exactDate(Date.now() / 1000)}.`)
    : emptyState(pill("healthy", "good"), ` No problems were found on ${exactDate(Date.now() / 1000)}.`),
  [...problems, ...notices].map(finding => el("div", {class: "finding"},
    pill(finding.level, finding.level === "problem" ? "bad" : "warn"),
    el("span", {}, el("strong", {class: "text"}, `${finding.where}: `), text(finding.text)),
    note(text(`Remedy: ${finding.next}`)))),
];
