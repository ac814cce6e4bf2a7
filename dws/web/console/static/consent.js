// Asks in a dialog before a change publishes protected files or replaces someone's edits.

import {checkbox, el, fill, input} from "./ui.js";

const OPTION = "allow_losses";

export const needsConsent = (error, option = OPTION) => error.option === option;

// `box` belongs in the dialog. `run` passes the user's answer to a request, and asks if the API refuses it.
export function consent(option = OPTION) {
  const box = el("div", {class: "stack message warn", hidden: true}), agreed = input(option, {type: "checkbox", required: true});
  const clear = () => {
    agreed.checked = false;
    fill(box).hidden = true;
  };
  const ask = reason => fill(box, reason && el("p", {class: "text"}, `${reason}.`), checkbox("I have read the warning. Publish anyway.", agreed)).hidden = false;
  const run = request => request({[option]: agreed.checked}).catch(error => {
    if (!needsConsent(error, option)) throw error;
    ask(error.message);
    throw new Error("Nothing was published yet.");
  });
  return {box, ask, clear, run, isGiven: () => agreed.checked};
}
