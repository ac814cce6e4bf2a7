// Shell commands that do the same as the console's actions.
//
// Most commands need a client key, which customers do not have. For them, such a command is "", and is not shown.

import {DAY_S} from "./wording.js";

const octal = letter => [...new TextEncoder().encode(letter)].map(byte => `\\${byte.toString(8).padStart(3, "0")}`).join("");

// A terminal would obey a pasted control character, so those are written as escapes.
const quoted = word => /^[\w@%+=:,./-]+$/.test(word) ? word
  : /\p{Cc}/u.test(word) ? `$'${word.replace(/['\\\p{Cc}]/gu, octal)}'` : `'${word.replaceAll("'", "'\\''")}'`;

// Nested arrays are flattened, and falsy words are left out.
const lineOf = words => words.flat(2).filter(Boolean).map(String).map(quoted).join(" ");

export let session = null;

export function showCommandsFor(signedIn) {
  session = signedIn;
}

export const shell = (...words) => session.is_admin ? lineOf(words) : "";

export const dws = (...words) => shell("dws", ...words);

export const flagsFor = (flag, values) => values.flatMap(each => [flag, each]);

// A local name that starts with a dash would be taken for a flag.
export const localPath = name => name.startsWith("-") ? `./${name}` : name;

export const periodArgument = seconds =>
  seconds === "forever" ? seconds : !seconds ? "off" : seconds % DAY_S ? `${seconds}s` : `${seconds / DAY_S}d`;

// Return a `dws` command that a customer can also run, through the gateway, if their key may deploy the site.
export function siteCommand(site, ...words) {
  if (session.is_admin) return dws(...words);
  const prefix = `/${site}/`.replace(/\/+/g, "/");
  const canRun = session.gateway_url && session.deploy_folders.some(folder => prefix.startsWith(folder));
  return canRun ? lineOf(["dws", ...words, "--gateway", session.gateway_url]) : "";
}

export const commandHint = () => session && !session.is_admin && `First set DWS_TOKEN to dwskey:${session.key.id}:YOUR_SECRET`;
