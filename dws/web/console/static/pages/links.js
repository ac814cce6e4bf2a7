// Lists the share links that still work, and withdraws them.

import {get, remove} from "../api.js";
import {openDialog} from "../dialog.js";
import {BUTTONS, DATE, loader, pagedTable} from "../lists.js";
import {refresh, visible} from "../routing.js";
import {actions, button, card, el, notify, text} from "../ui.js";
import {date} from "../wording.js";

const COLUMNS = ["Link to", "Made by", ["Made", DATE], ["Expires", DATE], BUTTONS];

// `path` is a file or a folder.
export function linksCard(path = "/") {
  const load = cursor => get("links", {path, cursor}), rowsOf = page => page.links.map(row);
  return card("Share links", null, loader(load, first => pagedTable(COLUMNS, first, load, rowsOf, "There are no share links.", "links")));
}

const row = link => [
  text(visible(link.name)), link.key && text(link.key), date(link.created_at), date(link.expires_at),
  actions(button("Withdraw", () => withdrawDialog(link), "quiet red", `the link to ${visible(link.name)}`)),
];

const withdrawDialog = ({id, name, created_at: createdAt}) => openDialog("Withdraw this link?", {
  body: el("p", {class: "text"}, `The link to ${name} that was made on ${date(createdAt)} stops working at once. Other links to it stay.`),
  submit: "Withdraw", isDestructive: true,
  run: async () => {
    await remove("links", {id}).finally(refresh);
    notify(`Withdrew the link to ${name}.`);
  },
});
