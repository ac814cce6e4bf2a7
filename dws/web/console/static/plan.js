// Shows in a dialog what a change would do, as the cluster plans it, and asks about its hazards.

import {consent, hazardText, needsConsent} from "./consent.js";
import {inFormWords} from "./error_wording.js";
import {changeList} from "./lists.js";
import {el, fill, message, note, text} from "./ui.js";

const TONES = {add: "good", change: "warn", remove: "bad"};
const TYPING_PAUSE_MS = 400;

const changesView = changes => changes.length
  ? changeList(changes.map(({action, kind, name, details}) => [TONES[action] ?? "", action, [`${kind} ${name}`, details.map(line => el("code", {}, line))]]))
  : note("This changes nothing.");

// Return the option `plan` of a dialog. Its `run` makes the change, with the user's answer to the hazards.
//
// `send` makes the request with some further parameters. `values` returns what the request takes from the form, or a
// falsy value while there is nothing to plan.
export function planOf(send, values = () => true) {
  const asking = consent("allow_public"), view = el("div", {class: "stack plan", "aria-live": "polite"});
  const box = el("div", {class: "stack"}, view, asking.box);
  const warning = words => message("warn", text(inFormWords(words, box.closest("form"))));
  let latest = 0, planned;
  const show = (...content) => {
    box.hidden = !fill(view, content).firstChild;
    view.ariaBusy = "false";
  };
  const load = async number => {
    if (number !== latest || !box.isConnected) return;
    if (!values()) return show();
    const plan = await send({dry_run: true}).catch(error => ({error}));
    if (number !== latest) return;
    if (plan.error) return show(warning(plan.error.message));
    const mayGoOn = needsConsent(plan);
    show(changesView(plan.changes), !mayGoOn && plan.hazards.map(hazardText).map(warning));
    if (mayGoOn && plan.hazards.length) asking.ask(plan.hazards);
  };
  const update = delayMs => {
    const current = JSON.stringify(values());
    if (current === planned) return;
    planned = current;
    asking.clear();
    view.ariaBusy = "true";
    setTimeout(load, delayMs, ++latest);
  };
  const run = () => {
    // A plan that arrives after a refusal would take back the user's answer to it.
    latest += 1;
    if (view.ariaBusy === "true") show();
    box.hidden = false;
    return asking.run(send);
  };
  update(0);
  return {box, update: () => update(TYPING_PAUSE_MS), run, flags: asking.flags};
}
