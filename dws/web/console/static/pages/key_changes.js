// Shows the keys and the settings that an access key has made or changed, with the commands that reverse that.

import {dws} from "../commands.js";
import {copyable, el, message, sub, text} from "../ui.js";
import {exactDate} from "../wording.js";

const entryLine = (label, entry) =>
  entry && el("div", {}, sub(`${label} ${exactDate(entry.at)} by ${entry.by}: ${entry.action} ${entry.target}${entry.detail && ` (${entry.detail})`}`));

const recordView = record => el("div", {class: "stack"},
  el("div", {}, text(record.description),
    entryLine("Before:", record.before), record.entries.map(entry => entryLine("Changed:", entry)), entryLine("Later:", record.after)),
  record.commands.map((words, index) => copyable(index ? "Or" : "Run", dws(words))));

const section = (title, records) => records.length > 0 && [el("strong", {}, title), records.map(recordView)];

export const hasChanges = changes => Object.keys(changes.keys).length > 0 || changes.settings.length > 0 || !changes.is_complete;

export const changesView = changes => el("div", {class: "stack"},
  section("Keys that it made or changed, directly or through other keys", Object.values(changes.keys)),
  section("Settings that these keys changed, which an undo does not reverse", changes.settings),
  !changes.is_complete && message("warn", "There are too many changes to list them all. Check the audit log and the list of keys."));
