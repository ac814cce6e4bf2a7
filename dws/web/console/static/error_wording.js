// Rewords the cluster's messages, which are written for the command line, for someone who sees a form.

import {date, exactDate} from "./wording.js";

const UTC_TIME = /(\d{4}-\d\d-\d\d) (\d\d:\d\d(:\d\d)?) UTC/g;
// A command in backticks stays as it is. The other matches are flags and the API's parameters.
const OPTION = /`dws [^`]*`|(?<=^|[\s(])(?:--([a-z][a-z-]+)(?: [A-Z]{3,}\b)?|([A-Za-z]+_[a-z_]+)\b)|`\$\.([a-z_]+)[^`]*`/g;
// The controls whose names differ from those of their flags or parameters.
const CONTROLS = {
  health: "health_path", timeout: "timeout_s", max_body: "body_max", body_max_bytes: "body_max", quota_bytes: "quota",
  history_s: "history", valid_s: "lifetime", include_hidden: "skip_hidden", old_passwords: "keep_passwords",
  request_header: "request_headers", response_header: "response_headers",
};
const PHRASES = [
  [/invalid (JSON in the request body|query): (.*) - at (`\$.*`)/i, "The value of $3 is not valid: $2"],
  [/ \(in Python, [^)]*\)|: --exclude \S+/g, ""],
  [/--(read|write|objects|deploy) grant/g, "$1 grant"],
  [/move it with `dws domain set [^`]*`/, "to move it, choose --move"],
  [/pass it with --hash, or as `password_hash` in Python/, "type the password itself"],
  [/add --old-passwords/, "clear --old-passwords"],
  [/use --include-hidden/, "clear --include-hidden"],
  [/add --history/, "set --history to"],
];

export const inLocalTime = text => text.replace(UTC_TIME, (_, day, time, seconds) => (seconds ? exactDate : date)(new Date(`${day}T${time}Z`) / 1000));

// Return a message with local times, and with the labels of a form's fields in place of their flags.
export function inFormWords(text, form) {
  const reworded = PHRASES.reduce((result, phrase) => result.replace(...phrase), inLocalTime(text));
  return reworded.replace(OPTION, (match, ...names) => {
    const name = names.slice(0, 3).find(Boolean)?.toLowerCase().replaceAll("-", "_");
    const label = name && form?.querySelector(`[name=${CONTROLS[name] ?? name}]`)?.closest("label");
    return label ? `“${label.querySelector("span").firstChild.textContent}”` : match;
  });
}
