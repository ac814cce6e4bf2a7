// A folder's contents, with search, paging and uploads.

import {get} from "../api.js";
import {dws} from "../commands.js";
import {draw} from "../dashboard/dom.js";
import {bytes} from "../dashboard/format.js";
import {openDialog} from "../dialog.js";
import {BUTTONS, DATE, NUMBER, loader, pagedTable} from "../lists.js";
import {acceptDrops, chooseFiles} from "../picking.js";
import {baseName, hrefOf, isValidPath} from "../routing.js";
import {actions, button, card, command, crumbsTo, el, field, fill, heading, input, link, linkButton, message, note, notify} from "../ui.js";
import {startUpload} from "../upload_panel.js";
import {date} from "../wording.js";
import {visibility} from "./buckets.js";
import {deleteFileDialog, deleteFolderDialog, download, shareDialog} from "./file_actions.js";

const COLUMNS = ["Name", ["Size", NUMBER], ["Modified", DATE], BUTTONS];
const ICONS = {folder: "M2 4h5l2 2.5h8V16H2z", file: "M4 2h7l4 4v11H4zM11 2v4h4"};

export function folderPage({session, parameters: {path, search = ""}, signal}) {
  const buttons = actions(), load = cursor => get("folder", {path, search, cursor});
  let folder = null;
  const upload = picked => folder?.may_write ? startUpload(folder, picked) : notify("Your key may not upload to this folder.", {tone: "bad"});
  const list = loader(load, first => {
    if (!folder) fill(buttons, buttonsFor(first, upload));
    folder = first;
    const empty = search ? `No name in this folder starts with “${search}”.`
      : `This folder is empty.${folder.may_write ? " Drop files or folders here to upload them." : ""}`;
    return [hiddenBySite(folder), pagedTable(COLUMNS, first, load, rowsOf, empty)];
  });
  acceptDrops(signal, upload);
  addEventListener("dws-uploaded", list.reload, {signal});
  return [
    heading(baseName(path) || "Top level", {crumbs: crumbsTo(path, session, ["Files", "files"]), buttons}),
    card("Contents", searchForm(path, search), list, command(dws("ls", "-l", path))),
  ];
}

const buttonsFor = (folder, upload) => [
  visibility(folder),
  linkButton("History", "history", {path: folder.path}),
  folder.may_write && [
    button("New folder", () => newFolderDialog(folder.path)),
    button("Upload folder", () => chooseFiles({isFolder: true}, upload)),
    button("Upload files", () => chooseFiles({isFolder: false}, upload), "primary"),
  ],
];

const hiddenBySite = ({deployed_site: site}) => site && message("warn",
  "Visitors do not see the files in this folder, because ", link(site, "sites", {site}), " serves a deployed release.");

function searchForm(path, search) {
  const box = input("search", {type: "search", value: search, placeholder: "Names that start with…", "aria-label": "Search by the start of a name"});
  const onsubmit = event => {
    event.preventDefault();
    location.hash = hrefOf("files", {path, ...box.value && {search: box.value}});
  };
  return el("form", {class: "inline search", role: "search", onsubmit}, box, el("button", {type: "submit"}, "Search"));
}

function entry(kind, label, parameters) {
  const icon = draw("svg", {viewBox: "0 0 19 19", class: kind, "aria-hidden": "true"});
  icon.append(draw("path", {d: ICONS[kind]}));
  return el("span", {class: "entry"}, icon, link(label, "files", parameters));
}

function rowsOf(page) {
  const relative = name => name.slice(page.path.length);
  const folders = page.folders.map(path => [
    entry("folder", relative(path), {path}), "", "",
    page.may_write && actions(button("Delete", () => deleteFolderDialog(path), "quiet red", relative(path))),
  ]);
  const files = page.files.map(({name, ...file}) => [
    entry("file", relative(name), {name}), bytes(file.size_bytes), date(file.modified_at),
    actions(
      button("Download", () => download(name), "quiet", relative(name)),
      button("Share", () => shareDialog(name), "quiet", relative(name)),
      page.may_write && button("Delete", () => deleteFileDialog({name, ...file}, page), "quiet red", relative(name))),
  ]);
  return [...folders, ...files];
}

function newFolderDialog(path) {
  const name = input("name", {required: true});
  openDialog("New folder", {
    body: [field("Name", name), note("A folder exists for as long as it has files, so upload some next.")], submit: "Open",
    run: () => {
      const inner = name.value.trim().replace(/^\/|\/$/g, "");
      if (!isValidPath(inner)) throw new Error("A folder's name cannot be empty, “.” or “..”.");
      location.hash = hrefOf("files", {path: `${path}${inner}/`});
    },
  });
}
