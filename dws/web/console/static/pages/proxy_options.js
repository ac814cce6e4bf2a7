// The form for a proxy's options, and the flags that do the same.

import {flagsFor} from "../commands.js";
import {checkbox, el, field, input} from "../ui.js";

export const DEFAULTS = {
  health_path: "", timeout_s: 3600, strip_prefix: false, compress: true, body_max_bytes: 0, verify_tls: true,
  tls_name: "", hash_by: "", request_headers: {}, response_headers: {},
};

const MIB = 2 ** 20;
// The API shows this in place of the value of a request header.
const HIDDEN = "(hidden)";
const SIDES = ["request", "response"];

export const headerLines = rules => Object.entries(rules).map(([name, value]) => value === null ? `-${name}` : `${name}: ${value}`).join("\n");

// A line without a colon or a dash gets the value undefined.
const rulesIn = lines => Object.fromEntries(lines.split("\n").map(line => line.trim()).filter(Boolean).map(line => {
  const [, name, value] = line.match(/^([^:]*)(?::(.*))?$/s);
  return name.startsWith("-") ? [name.slice(1).trim().toLowerCase(), null] : [name.trim().toLowerCase(), value?.trim()];
}));

const toggle = (flag, value) => value !== undefined && `--${value ? "" : "no-"}${flag}`;

// Return the form's `body`. Its `flags` and `parameters` functions cover only what differs from `current`.
export function optionsForm(current, {isOpen = false} = {}) {
  const box = name => input(name, {type: "checkbox", checked: Boolean(current[name])});
  const number = (name, value, attributes) => input(name, {type: "number", step: "any", min: "0", value, ...attributes});
  const area = name => el("textarea", {name, rows: "2", spellcheck: "false", autocapitalize: "off"}, headerLines(current[name]));
  const health = input("health_path", {value: current.health_path, placeholder: "/health"});
  const tlsName = input("tls_name", {value: current.tls_name}), hashBy = input("hash_by", {value: current.hash_by, placeholder: "cookie:session"});
  const timeout = number("timeout_s", String(current.timeout_s), {required: true});
  const limit = number("body_max", String(current.body_max_bytes / MIB || ""));
  const strip = box("strip_prefix"), compress = box("compress"), verify = box("verify_tls"), noPage = box("no_error_page");
  const headers = {request: area("request_headers"), response: area("response_headers")};
  const page = input("error_page", {type: "file", accept: "text/html"});

  const changes = () => {
    const values = {
      health_path: health.value.trim(), timeout_s: Number(timeout.value), strip_prefix: strip.checked, compress: compress.checked,
      body_max_bytes: Math.ceil(limit.value * MIB), verify_tls: verify.checked, tls_name: tlsName.value.trim(), hash_by: hashBy.value.trim(),
    };
    const changed = Object.fromEntries(Object.entries(values).filter(([name, value]) => value !== current[name]));
    const sides = SIDES.map(side => [`${side}_headers`, current[`${side}_headers`], rulesIn(headers[side].value)]);
    // Forgetting a header ends its rules in both directions, so a rule that stays is sent again.
    const forgotten = sides.flatMap(([, before, after]) => Object.keys(before).filter(name => !Object.hasOwn(after, name)));
    for (const [key, before, after] of sides) {
      changed[key] = Object.entries(after).filter(([name, value]) => value === undefined || value !== before[name] || forgotten.includes(name));
    }
    return {...changed, ...forgotten.length && {forget_headers: forgotten}};
  };
  const flags = () => {
    const changed = changes();
    return [
      "health_path" in changed && ["--health", changed.health_path || "off"], changed.timeout_s && ["--timeout", `${changed.timeout_s}s`],
      toggle("strip-prefix", changed.strip_prefix), toggle("compress", changed.compress), toggle("verify-tls", changed.verify_tls),
      "tls_name" in changed && ["--tls-name", changed.tls_name || "off"], "hash_by" in changed && ["--hash-by", changed.hash_by || "off"],
      "body_max_bytes" in changed && ["--max-body", changed.body_max_bytes || "off"],
      flagsFor("--forget-header", changed.forget_headers ?? []),
      SIDES.flatMap(side => changed[`${side}_headers`].flatMap(([name, value]) =>
        value === null ? [`--remove-${side}-header`, name] : [`--${side}-header`, `${name}: ${side === "request" ? "VALUE" : value ?? ""}`])),
      noPage.checked ? "--no-error-page" : page.files[0] && ["--error-page", `./${page.files[0].name}`],
    ];
  };
  const parameters = async () => {
    const changed = changes();
    for (const key of SIDES.map(side => `${side}_headers`)) {
      for (const [name, value] of changed[key]) {
        if (value === undefined) throw new Error("Write each header as “Name: value”, or as “-Name” to remove it.");
        if (value === HIDDEN) throw new Error(`Enter the value of the request header ${name} again.`);
      }
      changed[key] = Object.fromEntries(changed[key]);
    }
    return {...changed, error_page: noPage.checked ? "" : await page.files[0]?.text()};
  };
  const body = [
    field("Health check", health, "This path is requested every 5 seconds. Without it, the gateways only try to connect."),
    el("details", {class: "options", open: isOpen}, el("summary", {}, "More options"), el("div", {class: "stack"},
      checkbox("Strip the prefix", strip, "The application does not see the proxy's path, such as /api."),
      checkbox("Compress text", compress),
      checkbox("Verify the certificates of https:// upstreams", verify),
      field("TLS name", tlsName, "The name in those certificates, if it differs from the upstream's address."),
      field("Choose the upstream by", hashBy, "Requests with the same value get the same upstream or group. Leave it empty to let the upstreams take turns."),
      field("Timeout in seconds", timeout, "How long an upstream may take to start its response."),
      field("Largest request body in MiB", limit, "Leave it empty for no limit."),
      field("Request headers", headers.request, "One per line: “Name: value” sets a header, and “-Name” removes it. The values cannot be shown again."),
      field("Response headers", headers.response),
      field("Error page", page, "The HTML file that visitors get when no upstream answers."),
      current.has_error_page && checkbox("Use the default error page again", noPage))),
  ];
  return {body, flags, parameters};
}
