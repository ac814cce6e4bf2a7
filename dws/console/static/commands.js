// Shell commands that do the same as the console's actions.

import {DAY_S} from "./wording.js";

const quoted = word => /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;

// Nested arrays are flattened, and falsy words are left out.
export const shell = (...words) => words.flat(2).filter(Boolean).map(String).map(quoted).join(" ");

export const dws = (...words) => shell("dws", ...words);

// A local name that starts with a dash would be taken for a flag.
export const localPath = name => name.startsWith("-") ? `./${name}` : name;

export const periodArgument = seconds =>
  seconds === "forever" ? seconds : !seconds ? "off" : seconds % DAY_S ? `${seconds}s` : `${seconds / DAY_S}d`;

// Customers have no client key, so their release commands go through the gateway, with DWS_TOKEN.
export const gatewayFlags = session => !session.is_admin && session.gateway_url ? ["--gateway", session.gateway_url] : [];
