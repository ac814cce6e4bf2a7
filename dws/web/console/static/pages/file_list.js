// The table of a folder or of a search below it, with sorting, selection and the actions on its entries.
//
// A `view` is the page's parameters: {path, search, sort}. A `source` is {site, release}, or {} for the stored files.

import {draw} from "../dashboard/dom.js";
import {bytes} from "../dashboard/format.js";
import {BUTTONS, DATE, NUMBER, pagedTable} from "../lists.js";
import {hrefOf, isFolder, visible} from "../routing.js";
import {Selection} from "../selection.js";
import {actions, button, el, fill, link, message, select} from "../ui.js";
import {selectedNames} from "../visits.js";
import {date, hasVisitors} from "../wording.js";
import {copyPublicUrl, deleteDialog, download, downloadSelection, shareDialog} from "./file_actions.js";
import {moveDialog, renameDialog} from "./moving.js";
import {deleteFromSite} from "./site_files.js";

const ICONS = {folder: "M2 4h5l2 2.5h8V16H2z", file: "M4 2h7l4 4v11H4zM11 2v4h4"};
const ORDERS = [["name", "A to Z"], ["-name", "Z to A"], ["-size", "Largest first"], ["size", "Smallest first"], ["-date", "Newest first"], ["date", "Oldest first"]];

export function fileList(session, view, listing, empty) {
  const {first: folder, source, sort, whyUnsorted} = listing, summary = el("span", {role: "status"}), buttons = actions();
  let hasMore = false;
  const selection = new Selection(selectedNames(source.site), items => {
    const isPartial = hasMore && selection.all.checked;
    fill(summary, items.length ? `${items.length.toLocaleString("en")} selected${isPartial ? " (only the rows shown)" : ""}` : "Select all");
    fill(buttons, items.length ? selectionButtons(session, outermost(items), folder, source) : [
      sort && orderMenu(view, sort),
      !view.search && button("Download as zip", () => download(folder.path, source)),
    ]);
  });
  const rowsOf = page => {
    const items = [...page.folders.map(name => ({name})), ...page.files];
    const rows = items.map(item => row(item, view, listing, selection));
    hasMore = Boolean(page.cursor);
    selection.update();
    return rows;
  };
  const onkeydown = event => {
    if (event.key === "Delete") buttons.querySelector(".red")?.click();
    else selection.onKey(event);
  };
  const columns = [["Name", "", "name"], ["Size", NUMBER, "-size"], ["Modified", DATE, "-date"]].map(
    ([label, className, order]) => [label, className, sort && sorting(view, sort, order)]);
  return el("div", {class: "files", onkeydown},
    whyUnsorted && message("warn", `${whyUnsorted}, so this list is in stored order.`, view.search && " “Show more” continues the search."),
    !listing.isEmpty && el("div", {class: "toolbar"}, el("label", {class: "check"}, selection.all, summary), buttons),
    pagedTable([...columns, BUTTONS], folder, listing.load, rowsOf, empty, source.site));
}

// A search can show both a folder and its files. An action on the folder covers them.
function outermost(items) {
  const folders = items.map(item => item.name).filter(isFolder);
  return items.filter(({name}) => !folders.some(folder => name !== folder && name.startsWith(folder)));
}

// Moving or renaming a file also deletes it.
const mayDelete = (folder, source) => source.site ? folder.may_edit : folder.may_delete_files;
const edited = (folder, source) => source.site ? {...source, seen: folder.seen} : source;
const askToDelete = (items, folder, source) => source.site ? deleteFromSite(items.map(item => item.name), edited(folder, source)) : deleteDialog(items, folder);

function selectionButtons(session, items, folder, source) {
  const names = items.map(item => item.name);
  return [
    button("Download", () => downloadSelection(folder.path, names, source), "", "the selection"),
    mayDelete(folder, source) && [
      button("Move", () => moveDialog(session, items, folder.path, edited(folder, source)), "", "the selection"),
      button("Delete", () => askToDelete(items, folder, source), "red", "the selection"),
    ],
  ];
}

// A column's header sorts by `order`, or reverses the order if the list is already sorted by that column.
function sorting(view, sort, order) {
  const field = order.replace("-", ""), direction = {[field]: "ascending", [`-${field}`]: "descending"}[sort];
  return {direction, href: hrefOf("files", {...view, sort: {ascending: `-${field}`, descending: field}[direction] ?? order})};
}

// A phone shows no column headers.
function orderMenu(view, sort) {
  const menu = select("sort", ORDERS, sort);
  menu.ariaLabel = "Order";
  menu.addEventListener("change", () => location.hash = hrefOf("files", {...view, sort: menu.value}));
  return menu;
}

function row(item, view, {first: folder, source}, selection) {
  const {name} = item, label = visible(name.slice(folder.path.length)), isFile = !isFolder(name), kind = isFile ? "file" : "folder";
  const icon = draw("svg", {viewBox: "0 0 19 19", class: kind, "aria-hidden": "true"});
  icon.append(draw("path", {d: ICONS[kind]}));
  const target = isFile ? {name, ...source} : {...view, path: name, search: null};
  const isLive = Number(folder.deployed_release) === Number(source.release ?? 0);
  const mayBePublic = isLive && hasVisitors(folder);
  return [
    el("span", {class: "entry"}, selection.add(item, label), icon, link(label, "files", target)),
    isFile && bytes(item.size_bytes), isFile && date(item.modified_at),
    actions(
      isFile && mayBePublic && button("Copy URL", () => copyPublicUrl(name, source), "quiet", `of ${label}`),
      isFile && !source.site && button("Share", () => shareDialog(item), "quiet", label),
      button("Download", () => download(name, source), "quiet", label),
      mayDelete(folder, source) && [
        button("Rename", () => renameDialog(item, edited(folder, source)), "quiet", label),
        button("Delete", () => askToDelete([item], folder, source), "quiet red", label),
      ]),
  ];
}
