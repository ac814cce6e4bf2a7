// Modal dialogs that show what an action will do and its command, and then run it.

import {actions, button, command, el, fill, message} from "./ui.js";

// Options:
//   body: the dialog's content.
//   line: a function that returns the equivalent command for the form's current values.
//   submit: the label of the main button. Without it, the dialog only shows something.
//   isDestructive: the main button is red, and Cancel has the focus.
//   run: the action. It gets a signal that aborts when the dialog is closed. If it throws, the dialog stays open.
export function openDialog(title, {body, line, submit, isDestructive = false, run}) {
  const abort = new AbortController();
  const commandBox = el("div"), errorBox = el("div", {hidden: true});
  const close = button(submit ? "Cancel" : "Close", () => dialog.close());
  const main = submit && el("button", {type: "submit", class: isDestructive ? "danger" : "primary"}, submit);
  const showCommand = () => { commandBox.hidden = !fill(commandBox, line && command(line())).firstChild; };
  const onsubmit = async event => {
    event.preventDefault();
    if (!main || main.ariaDisabled === "true") return;
    main.ariaDisabled = "true";
    errorBox.hidden = true;
    try {
      await run(abort.signal);
      dialog.close();
    } catch (error) {
      fill(errorBox, message("bad", error.message)).hidden = false;
      main.ariaDisabled = "false";
    }
  };
  const onclose = () => {
    abort.abort();
    dialog.remove();
    // The button that opened the dialog may be gone, because the action has changed the page.
    if (document.activeElement === document.body) document.querySelector("h1")?.focus({preventScroll: true});
  };
  const dialog = el("dialog", {"aria-label": title, onclose}, el("form", {class: "stack", onsubmit, oninput: showCommand, onchange: showCommand},
    el("h2", {class: "text"}, title), body, commandBox, errorBox, actions(close, main)));
  showCommand();
  document.body.append(dialog);
  dialog.showModal();
  (isDestructive ? close : dialog.querySelector("input, select, textarea") ?? (main || close)).focus();
  return dialog;
}
