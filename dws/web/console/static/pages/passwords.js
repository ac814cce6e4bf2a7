// The passwords that visitors need for a site, a folder or a proxy.

import {get, post, remove} from "../api.js";
import {dws} from "../commands.js";
import {consent} from "../consent.js";
import {openDialog} from "../dialog.js";
import {BUTTONS, DATE, loader, table} from "../lists.js";
import {planOf} from "../plan.js";
import {actions, button, card, checkbox, command, declared, el, field, fill, input, message, note, reportChange, sub, text} from "../ui.js";
import {date, hasVisitors} from "../wording.js";

const COLUMNS = ["Protects", "User", ["Set", DATE], BUTTONS];

const scopeOf = ({path, previews}) => previews ? `the previews of ${path}` : path;

export function passwordsCard(path, {isSite = false, isProxy = false}) {
  const controls = actions();
  const list = loader(() => get("passwords", {path}), ({passwords, rules, folder, seen, may_change: mayChange}) => {
    fill(controls, mayChange && button("Set password", () => setDialog(path, passwords, {seen, isSite, isProxy, isPrivate: !isProxy && !hasVisitors(folder)})));
    const row = each => [
      [text(each.previews ? `${each.path} (only previews)` : each.path), each.urls.map(url => sub(url)), each.exempt.map(url => sub(`except ${url}`)), declared(each)],
      text(each.user ?? "not shown to your key"), each.set_at && date(each.set_at),
      each.user && actions(button("Remove", () => removeDialog(each), "quiet red", `the password of ${each.user} for ${scopeOf(each)}`)),
    ];
    const ruleRow = rule => [[text(rule.address), sub(`rule ${rule.number} of the domain`), declared(rule)], text(rule.users?.join(", ") ?? "not shown to your key"), "", ""];
    const rows = [...passwords.map(row), ...rules.map(ruleRow)];
    return rows.length ? table(COLUMNS, rows) : note("None is set here. ", folder && "Any passwords in _headers or netlify.toml files still apply.");
  });
  return card("Passwords", controls, list, isSite && command(dws("password", "ls")));
}

function setDialog(path, passwords, {seen, isSite, isProxy, isPrivate}) {
  const user = input("user", {required: true}), previews = input("previews", {type: "checkbox"});
  const password = input("password", {type: "password", required: true, autocomplete: "new-password"});
  const isShown = input("show", {type: "checkbox", onchange: () => password.type = isShown.checked ? "text" : "password"});
  const wanted = () => ({path, user: user.value.trim(), previews: previews.checked});
  const line = () => dws("password", "set", path, wanted().user || "USER", previews.checked && "--previews");
  const asking = consent();
  openDialog(`Set a password for ${path}`, {
    body: [
      el("p", {}, isProxy ? "Visitors will need it for every request to this proxy. The application then cannot use the Authorization header, as Git and many APIs do."
        : "Visitors will need it for everything in this folder. Deploys and rollbacks keep it. It takes the place of the other passwords for this folder and for outer ones."),
      isPrivate && message("warn", "This folder is private, and a password does not open it. Visitors can use the password once the folder has a domain or is public."),
      field("User", user, passwords.some(each => each.path === path) && "Enter an existing user to change that user's password."),
      field("Password", password, "It cannot be shown again later."), checkbox("Show the password", isShown),
      isSite && checkbox("Only for previews", previews, "The live site stays as it is."), asking.box,
    ],
    line, submit: "Set password",
    run: async () => {
      const added = await asking.run(answer => post("passwords", {...wanted(), password: password.value, seen, ...answer}));
      reportChange(`Set the password of ${added.user} for ${scopeOf(added)}.`, {line: line()});
    },
  });
}

function removeDialog(removed) {
  const {path, user, previews, seen} = removed, plan = planOf(more => remove("passwords", {path, user, previews, seen, ...more}));
  const line = () => dws("password", "rm", path, user, previews && "--previews", plan.flags());
  openDialog(`Remove the password of ${user}?`, {
    body: el("p", {class: "text"}, `This password will no longer open ${scopeOf(removed)}.`),
    plan, line, submit: "Remove", isDestructive: true,
    run: async () => {
      await plan.run();
      reportChange(`Removed the password of ${user} for ${scopeOf(removed)}.`, {line: line()});
    },
  });
}
