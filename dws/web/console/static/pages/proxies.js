// The list of proxies, and the dialog that adds one.

import {post} from "../api.js";
import {dws, flagsFor} from "../commands.js";
import {bytes, count} from "../dashboard/format.js";
import {consent} from "../consent.js";
import {openDialog} from "../dialog.js";
import {NUMBER, table} from "../lists.js";
import {live} from "../live.js";
import {hrefOf, navigate} from "../routing.js";
import {actions, button, card, command, declared, el, field, fill, heading, input, link, notify, pill, select, sub, text} from "../ui.js";
import {TONES} from "./domains.js";
import {DEFAULTS, optionsForm} from "./proxy_options.js";

const COLUMNS = ["Proxy", "State", ["Upstreams", "over"], ["Requests", NUMBER], ["Sent", NUMBER]];
const STATE_TONES = {up: "good", degraded: "warn", down: "bad", forbidden: "bad"};

export const statePill = ({state}) => pill(state, STATE_TONES[state]);
// An upstream as the forms and the commands take it.
export const upstreamAddress = ({group, url}, proxy) => `${group ? `${group}=` : ""}${url}${proxy.base_path}`;
export const upstreamLabel = (upstream, proxy) => upstreamAddress(upstream, proxy) + (upstream.host ? ` on ${upstream.host}` : "");

const row = proxy => [
  [link(proxy.name, "proxies", {name: proxy.name}), declared(proxy)],
  [statePill(proxy), " ", TONES[proxy.certificate?.state] === "bad" && pill(`certificate ${proxy.certificate.state}`, "bad")],
  proxy.upstreams.map(each => el("div", {}, text(upstreamLabel(each, proxy)), sub(each.state !== "up" && `${each.state}${each.text && ": "}${each.text}`))),
  count(proxy.requests), bytes(proxy.sent_bytes),
];

export function proxiesPage() {
  const controls = actions();
  let knownHosts;
  const list = live("proxies", ({proxies, hosts}) => {
    if (!knownHosts) fill(controls, button("Add proxy", () => addDialog(knownHosts), "primary"));
    knownHosts = hosts;
    return table(COLUMNS, proxies.map(row), "There are no proxies yet. A proxy passes the requests for a domain to your own web application.");
  });
  return [
    heading("Proxies", {about: "The totals of requests and bytes cover the last 31 days.", buttons: controls}),
    card("Proxies", null, list, command(dws("proxy", "ls"))),
  ];
}

// Return the fields for new upstreams, and functions that return their values.
export function upstreamsForm(hosts, value = "") {
  const addresses = input("upstreams", {required: true, placeholder: "localhost:3000", value});
  const host = select("on", [["", "Every host can reach this address"], ...hosts.map(each => [each, each])]);
  return {
    body: [
      field("Upstreams", addresses, "A URL, HOST:PORT, a container's name or unix:PATH. Separate several with spaces; they take turns. GROUP=ADDRESS/PATH adds a group and a base path."),
      hosts.length > 1 && field("Runs on", host, "Choose the host for localhost, a container or a socket."),
    ],
    upstreams: () => addresses.value.split(/[\s,]+/).filter(Boolean),
    on: () => host.value ? [host.value] : [],
  };
}

// Say what the gateways found when they tried the upstreams.
export function reportTrial(outcome, proxy, line) {
  const found = each => `${upstreamLabel(each, proxy)} ${each.state === "unknown" ? "has not been tried yet" : `is ${each.state}`}${each.text && ": "}${each.text}`;
  const [healthy, others] = [true, false].map(isUp => proxy.upstreams.filter(each => (each.state === "up") === isUp).map(found));
  notify(text([outcome, ...healthy].join("\n")), {line, more: [...others, ...proxy.warnings]});
}

function addDialog(hosts) {
  const name = input("name", {required: true, placeholder: "git.example.org"}), form = upstreamsForm(hosts), options = optionsForm(DEFAULTS);
  const line = () => dws("proxy", "add", name.value.trim() || "NAME", form.upstreams().length ? form.upstreams() : "UPSTREAM",
    flagsFor("--on", form.on()), options.flags());
  const asking = consent("allow_public");
  openDialog("Add a proxy", {
    body: [
      field("Domain", name, "Point its DNS record at a gateway. To take only a part of a site, add a path, as in shop.example.org/api."),
      form.body, options.body, asking.box,
    ],
    line, submit: "Add",
    run: async () => {
      const wanted = {name: name.value, upstreams: form.upstreams(), on: form.on(), ...await options.parameters()};
      const added = await asking.run(answer => post("proxies", {...wanted, ...answer}));
      navigate(hrefOf("proxies", {name: added.name}));
      reportTrial(`Added the proxy ${added.name}.`, added, line());
    },
  });
}
