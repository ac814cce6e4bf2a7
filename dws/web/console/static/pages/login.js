// The form that asks for an access key.

import {open, saveToken, urlOf} from "../api.js";
import {inFormWords} from "../error_wording.js";
import {command, el, field, fill, input, message, note} from "../ui.js";

const TOKEN = /dwskey:[^\s:]+:\S+/;

export function loginPage(signOutReason, onSignedIn) {
  const id = input("username", {autocomplete: "username"});
  const secret = input("password", {type: "password", autocomplete: "current-password"});
  const outcome = el("div", {}, signOutReason && message("warn", inFormWords(signOutReason)));
  const onsubmit = async event => {
    event.preventDefault();
    try {
      const token = tokenOf(id.value, secret.value);
      const session = await (await open(urlOf("session"), {token})).json();
      saveToken(token);
      onSignedIn(session);
    } catch (error) {
      fill(outcome, message("bad", error.message));
    }
  };
  setTimeout(() => id.focus());
  return el("form", {class: "card login stack", onsubmit},
    el("h1", {tabindex: "-1"}, "Sign in"),
    !isSecureContext && message("warn", "This page uses plain HTTP, so anyone on the way can read your key. Use https:// instead."),
    outcome,
    field("Access key id", id),
    field("Secret", secret, "You can also paste a token or ID:SECRET here, and leave the id empty."),
    el("button", {type: "submit", class: "primary"}, "Sign in"),
    note("Ask your administrator for a key. An administrator creates the first one on a host of the cluster:"),
    command("dws access-key create me --admin --keys KEY_FILE"));
}

// People paste whole lines from the output of `dws access-key create`, such as AWS_ACCESS_KEY_ID=DWK….
function tokenOf(id, secret) {
  const unquoted = text => text.replaceAll("\u200b", "").trim().replace(/^(['"`])(.*)\1$|^[“„‘](.*)[”“’]$|^<(dwskey:.*)>$/, "$2$3$4");
  const value = text => unquoted(unquoted(text).replace(/^(export |\$env:)?(AWS_\w+|DWS_TOKEN) *=/, ""));
  const token = `${value(id)} ${value(secret)}`.match(TOKEN)?.[0] ?? `dwskey:${[id, secret].map(value).filter(Boolean).join(":")}`;
  if (!/^dwskey:[!-9;-~]+:[!-~]+$/.test(token)) throw new Error("Enter an access key's id and its secret, exactly as you received them.");
  return token;
}
