// One proxy: its upstreams, settings and passwords.

import {patch, remove} from "../api.js";
import {dws, flagsFor} from "../commands.js";
import {bytes, many} from "../dashboard/format.js";
import {openDialog} from "../dialog.js";
import {BUTTONS, emptyState, table} from "../lists.js";
import {live} from "../live.js";
import {planOf} from "../plan.js";
import {hrefOf, navigate, refresh} from "../routing.js";
import {actions, button, card, details, el, fill, heading, link, message, notify, siteLink, text} from "../ui.js";
import {period} from "../wording.js";
import {certificateDetails, certificatePill, retryButton} from "./domains.js";
import {passwordsCard} from "./passwords.js";
import {reportTrial, statePill, upstreamAddress, upstreamLabel, upstreamsForm} from "./proxies.js";
import {headerLines, optionsForm} from "./proxy_options.js";

export function proxyPage({session, parameters: {name}}) {
  const buttons = actions();
  let passwords;
  const content = live("proxies", ({proxies, hosts}) => {
    const proxy = proxies.find(each => each.name === name);
    if (!proxy) {
      fill(buttons);
      return emptyState("There is no such proxy.");
    }
    fill(buttons, button("Remove proxy", () => removeDialog(proxy), "red"), proxy.url && siteLink("Visit", proxy.url, "button"));
    return [
      proxy.down_at.length > 0 && message("bad", text(`No upstream is healthy, so visitors get an error page from ${proxy.down_at.join(", ")}.`)),
      upstreamsCard(proxy, hosts), settingsCard(proxy), passwords ??= passwordsCard(proxy.password_path, {isProxy: true}), domainCard(session, proxy),
    ];
  });
  return [heading(name, {crumbs: link("Proxies", "proxies"), buttons}), content];
}

// Open a dialog for a change of a proxy. `parameters` and `flags` are functions of the form's current values.
function changeDialog(title, {name, seen}, {parameters, flags, ...dialog}) {
  const line = () => dws("proxy", "set", name, flags());
  openDialog(title, {
    ...dialog, line,
    run: async () => {
      const changed = await patch("proxies", {name, seen, ...await parameters()});
      refresh();
      reportTrial(`Changed the proxy ${name}.`, changed, line());
    },
  });
}

// With `kept`, the dialog replaces all upstreams, and suggests those.
function upstreamsDialog(proxy, hosts, kept = null) {
  const replaces = kept !== null;
  const form = upstreamsForm(hosts, [...new Set(kept?.map(each => upstreamAddress(each, proxy)))].join(" "));
  changeDialog(`${replaces ? "Replace the upstreams of" : "Add upstreams to"} ${proxy.name}`, proxy, {
    body: form.body, submit: replaces ? "Replace" : "Add",
    parameters: () => ({[replaces ? "upstreams" : "add"]: form.upstreams(), on: form.on()}),
    flags: () => [replaces ? form.upstreams() : flagsFor("--add", form.upstreams()), flagsFor("--on", form.on())],
  });
}

function removeUpstreamDialog(proxy, upstream, hosts) {
  const others = proxy.upstreams.filter(each => each !== upstream);
  // A group's accounts move to the other groups only if all remaining upstreams are named.
  if (upstream.group && others.every(each => each.group !== upstream.group)) return upstreamsDialog(proxy, hosts, others);
  const on = upstream.host ? [upstream.host] : [], address = upstreamAddress(upstream, proxy);
  changeDialog("Remove this upstream?", proxy, {
    body: el("p", {class: "text"}, `${upstreamLabel(upstream, proxy)} will get no more requests.`), submit: "Remove", isDestructive: true,
    parameters: () => ({remove: [address], on}), flags: () => ["--remove", address, flagsFor("--on", on)],
  });
}

function upstreamsCard(proxy, hosts) {
  const row = each => [
    text(upstreamLabel(each, proxy)), statePill(each), each.text && text(each.text),
    actions(proxy.upstreams.length > 1 ? button("Remove", () => removeUpstreamDialog(proxy, each, hosts), "quiet red", upstreamLabel(each, proxy))
      : button("Replace", () => upstreamsDialog(proxy, hosts, proxy.upstreams), "quiet", upstreamLabel(each, proxy))),
  ];
  return card("Upstreams", button("Add upstream", () => upstreamsDialog(proxy, hosts)),
    table(["Upstream", "State", ["Details", "over"], BUTTONS], proxy.upstreams.map(row)));
}

function settingsCard(proxy) {
  const change = () => changeDialog(`Settings of ${proxy.name}`, proxy, {...optionsForm(proxy, {isOpen: true}), submit: "Save"});
  const headers = (label, rules) => Object.keys(rules).length > 0 && [label, headerLines(rules)];
  return card("Settings", button("Change", change, "", "the settings"), details([
    ["Health check", proxy.health_path || "only connects"],
    Boolean(proxy.health_body) && ["Healthy responses contain", proxy.health_body],
    proxy.path && ["Prefix", `${proxy.path} is ${proxy.strip_prefix ? "stripped" : "passed on"}`],
    Boolean(proxy.hash_by) && ["Chooses the upstream by", proxy.hash_by],
    ["Compression", proxy.compress ? "on" : "off"],
    ["Timeout", Number.isInteger(proxy.timeout_s) ? period(proxy.timeout_s) : `${proxy.timeout_s} seconds`],
    ["Largest body", proxy.body_max_bytes ? bytes(proxy.body_max_bytes) : "no limit"],
    !proxy.verify_tls && ["Upstream certificates", "not verified"],
    Boolean(proxy.tls_name) && ["TLS name", proxy.tls_name],
    headers("Request headers", proxy.request_headers), headers("Response headers", proxy.response_headers),
    ["Error page", proxy.has_error_page ? "its own" : "the default"],
  ]));
}

const domainCard = (session, {host, site, certificate, requests, sent_bytes: sentBytes}) =>
  card("Domain and traffic", retryButton(host, certificate), details([
    ["Domain", [host, site && [", which also serves ", link(site, "sites", {site})]]],
    ["Certificate", [certificatePill(certificate), " ", certificateDetails(session, certificate)]],
    ["Last 31 days", `${many(requests, "request", "requests")}, ${bytes(sentBytes)} sent`],
  ]));

function removeDialog({name, seen}) {
  const plan = planOf(more => remove("proxies", {name, seen, ...more})), line = () => dws("proxy", "rm", name, plan.flags());
  openDialog(`Remove the proxy ${name}?`, {
    body: el("p", {}, "Its requests will get whatever else the domain has at this path."),
    plan, line, submit: "Remove", isDestructive: true,
    run: async () => {
      await plan.run();
      navigate(hrefOf("proxies"));
      notify(`Removed the proxy ${name}.`, {line: line()});
    },
  });
}
