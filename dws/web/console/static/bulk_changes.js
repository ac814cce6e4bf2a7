// Shows the running and interrupted changes of many files above every page.

import {get, remove} from "./api.js";
import {dws} from "./commands.js";
import {$} from "./dashboard/dom.js";
import {openDialog} from "./dialog.js";
import {actions, button, command, el, fill, message, reportChange, text} from "./ui.js";
import {exactDate} from "./wording.js";

const REPEAT_MS = 5000;
const NOUNS = new Map([["mv", "move"], ["put", "mirror"], ["rm", "deletion"], ["bucket rm", "deletion"], ["site rm", "deletion"]]);

let timer, shown = [];

export async function showBulkChanges() {
  // The page's own requests report an outage, so the last known changes stay.
  const {changes} = await get("bulk-changes").catch(() => ({changes: shown}));
  // Redrawing would drop the focus and the selection.
  if (JSON.stringify(changes) !== JSON.stringify(shown)) fill($("bulk-changes"), changes.map(banner));
  shown = changes;
  clearTimeout(timer);
  if (changes.length) timer = setTimeout(showBulkChanges, REPEAT_MS);
}

function banner(change) {
  const subject = `${NOUNS.get(change.kind) ?? change.kind} of ${change.prefixes.join(", ")}`;
  const start = `It was started on ${exactDate(change.started_at)}${change.by && ` by ${change.by}`}.`;
  const remedy = change.command ? "The command below continues it." : "To continue it, whoever started it must repeat it.";
  const state = change.is_running ? `is running. ${start}` : `was interrupted, and may be half done. ${start} ${remedy}`;
  const abandon = () => openDialog(`Abandon the ${subject}?`, {
    body: el("p", {}, change.is_running && "It stops within seconds. ", "What it has already done is not reversed."),
    line: () => dws("bulk", "abandon", change.id), submit: "Abandon", isDestructive: true,
    run: async () => {
      await remove("bulk-changes", {id: change.id, seen: change.seen});
      reportChange(`Abandoned the ${subject}.`);
    },
  });
  return message("warn", actions(text(`The ${subject} ${state}`), button("Abandon", abandon, "", subject)), !change.is_running && command(change.command));
}
