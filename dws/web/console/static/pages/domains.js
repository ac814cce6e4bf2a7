// A site's domains and the state of their certificates.

import {post, remove} from "../api.js";
import {dws} from "../commands.js";
import {consent} from "../consent.js";
import {openDialog} from "../dialog.js";
import {BUTTONS, table} from "../lists.js";
import {refresh} from "../routing.js";
import {actions, button, card, checkbox, command, el, field, input, link, message, note, notify, pill, siteLink, sub, text} from "../ui.js";
import {date} from "../wording.js";

export const TONES = {valid: "good", pending: "warn", expiring: "warn", failed: "bad", expired: "bad"};

export const certificatePill = certificate => pill(certificate?.state ?? "none", TONES[certificate?.state]);

export const certificateDetails = (session, certificate) => certificate && [
  certificate.expires_at && `valid until ${date(certificate.expires_at)}`, sub(certificate.reason),
  certificate.remedy && sub(session.is_admin ? certificate.remedy : "Ask your administrator for help."),
];

export const retryButton = (host, certificate) => certificate?.retry_at && button("Retry", () => retry(host), "quiet", host);

export function domainsCard(session, site) {
  const proxyNote = name => sub(["a proxy answers ", session.is_admin ? link(name, "proxies", {name}) : name]);
  const row = ({host, url, prefix, redirect_to: target, certificate, proxies}) => [
    [url ? siteLink(host, url) : text(host), sub(target && `redirects to ${target}`), proxies.map(proxyNote)],
    certificatePill(certificate), certificateDetails(session, certificate),
    session.is_admin && actions(retryButton(host, certificate), button("Remove", () => removeDialog(host, target ?? prefix, proxies), "quiet red", host)),
  ];
  return card("Domains", session.is_admin && button("Add domain", () => addDialog(site.site)),
    table(["Domain", "Certificate", "Details", BUTTONS], [...site.domains, ...site.redirects].map(row), "This site has no domain."),
    command(dws("cert", "ls")));
}

async function retry(host) {
  await post("certificate-retries", {host});
  refresh();
  notify(`A gateway now orders a certificate for ${host}. Reload this page in a few seconds.`, {line: dws("cert", "retry", host)});
}

function addDialog(site) {
  const host = input("host", {required: true, placeholder: "www.example.org"});
  const move = input("move", {type: "checkbox"});
  const line = () => dws("domain", move.checked ? "set" : "add", host.value.trim() || "HOST", "--to", site);
  const asking = consent("allow_public");
  openDialog(`Add a domain to ${site}`, {
    body: [
      field("Host name", host, "Point its DNS record at a gateway."), checkbox("Move it here from another folder", move, "It keeps its proxies and passwords."),
      note("A domain publishes the site, even in a private bucket. Passwords apply there too."), asking.box,
    ],
    line, submit: "Add",
    run: async () => {
      const added = await asking.run(answer => post("domains", {host: host.value, site, move: move.checked, ...answer}));
      refresh();
      notify(`Added the domain ${added.host}.`, {line: line()});
    },
  });
}

function removeDialog(host, target, proxies) {
  const line = () => dws("domain", "rm", host);
  openDialog(`Remove ${host}?`, {
    body: [
      el("p", {class: "text"}, `Visitors will no longer reach ${target} on this domain. No files are deleted, and you can add it again.`),
      proxies.length > 0 && message("warn", text(`These proxies and their settings are removed with it: ${proxies.join(", ")}.`)),
    ],
    line, submit: "Remove", isDestructive: true,
    run: async () => {
      await remove("domains", {host});
      refresh();
      notify(`Removed the domain ${host}.`, {line: line()});
    },
  });
}
