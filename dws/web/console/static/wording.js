// Dates, periods, and the facts about folders that several pages use.

import {many} from "./dashboard/format.js";

export const DAY_S = 86400;

const DATE = new Intl.DateTimeFormat("en-GB", {dateStyle: "medium", timeStyle: "short"});
const EXACT_DATE = new Intl.DateTimeFormat("en-GB", {dateStyle: "medium", timeStyle: "medium"});

export const date = seconds => seconds ? DATE.format(seconds * 1000) : "–";
export const exactDate = seconds => seconds ? EXACT_DATE.format(seconds * 1000) : "–";
export const files = number => `${number.toLocaleString("en")} ${number === 1 ? "file" : "files"}`;

export function period(seconds) {
  if (seconds === "forever") return "forever";
  const [unitS, unit] = [[DAY_S, "day"], [3600, "hour"], [60, "minute"], [1, "second"]].find(([each]) => seconds % each === 0);
  return many(seconds / unitS, unit, `${unit}s`);
}

export const isPartlyPublic = folder => folder.public_prefixes.length > 0 || folder.public_patterns.length > 0;
export const hasVisitors = folder => folder.public || folder.published_at.length > 0 || isPartlyPublic(folder);
export const historyText = folder => folder.is_versioned ? "versioned" : folder.history_s ? period(folder.history_s) : "off";
export const hasHistory = folder => Boolean(folder.history_s || folder.is_versioned);

// Say whether a file that is deleted or replaced in this folder can be brought back.
export function recoveryText(folder) {
  if (folder.path === "/") return "This can be undone only in buckets that keep a history.";
  if (!hasHistory(folder)) return "This cannot be undone, because this folder keeps no history.";
  const isLimited = !folder.is_versioned && folder.history_s !== "forever";
  return `You can undo this from the history${isLimited ? ` for ${period(folder.history_s)}` : ""}.`;
}

