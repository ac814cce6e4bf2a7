// A folder's page: its stored files, the files of the release that visitors see there, search and uploads.

import {dws} from "../commands.js";
import {openDialog} from "../dialog.js";
import {loader} from "../lists.js";
import {acceptDrops, chooseFiles} from "../picking.js";
import {hrefOf, isValidPath} from "../routing.js";
import {actions, button, card, command, el, field, fill, heading, input, link, linkButton, message, note, notify} from "../ui.js";
import {startUpload} from "../upload_panel.js";
import {visibility} from "./buckets.js";
import {fileList} from "./file_list.js";
import {crumbsOf, loadListing, mayDeploy, maySeeSite, sourceOf, titleOf} from "./sources.js";

export function folderPage({session, parameters: view, signal}) {
  const source = sourceOf(view), buttons = actions();
  return [
    heading(titleOf(view.path, source), {crumbs: crumbsOf(view.path, session, source), buttons}),
    source.site ? releaseCard(session, view, source) : storedFolder(session, view, buttons, signal),
  ];
}

function storedFolder(session, view, buttons, signal) {
  let folder = null;
  const upload = picked => {
    if (!folder?.may_write) return notify("Your key may not upload to this folder.", {tone: "bad"});
    const warning = uploadWarning(folder, picked);
    if (warning) notify(warning, {tone: "warn"});
    return startUpload(folder, picked);
  };
  const content = loader(() => loadListing(view, {}), listing => {
    if (!folder) fill(buttons, buttonsFor(listing.first, upload));
    folder = listing.first;
    const {deployed_site: site, deployed_release: release} = folder, showsRelease = site && maySeeSite(session, site);
    return [
      showsRelease && releaseCard(session, view, {site, release}),
      !(showsRelease && listing.isEmpty) && card("Contents", !showsRelease && searchForm(view),
        hiddenBySite(folder), fileList(session, view, listing, noMatch(view) || emptyText(folder)), command(dws("ls", "-l", view.path))),
    ];
  });
  acceptDrops(signal, upload);
  addEventListener("dws-uploaded", content.reload, {signal});
  return content;
}

function uploadWarning(folder, picked) {
  if (folder.deployed_site) return "Uploads here do not change the site. To change it, open a deployed file, or deploy a new release.";
  return picked.some(({file}) => file.name === "netlify.toml") && "Only a deploy applies netlify.toml. Uploaded here, it protects and redirects nothing.";
}

const releaseCard = (session, view, source) => card("Deployed files", searchForm(view), loader(() => loadListing(view, source), listing => {
  const {site, release} = source, isLive = listing.first.deployed_site === site && listing.first.deployed_release === release;
  return [
    note(`These files belong to release ${release} of `, link(site, "sites", {site}), isLive ? ", which is live." : ", which is not live.",
      !mayDeploy(session, site) && " Your downloads leave out _headers files, which may contain passwords."),
    fileList(session, view, listing, noMatch(view) || "The release has no files in this folder."),
  ];
}));

const emptyText = folder => folder.has_releases ? ["No release is live here yet. The previews are on ", link("the site's page", "sites", {site: folder.path}), "."]
  : `This folder is empty.${folder.may_write ? " Drop files or folders here to upload them." : ""}`;

const noMatch = ({search}) => search && `No name in this folder or its subfolders contains “${search}”.`;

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

function searchForm(view) {
  const box = input("search", {type: "search", value: view.search, placeholder: "Part of a name", "aria-label": "Search this folder and its subfolders"});
  const onsubmit = event => {
    event.preventDefault();
    location.hash = hrefOf("files", {...view, search: box.value.trim()});
  };
  return el("form", {class: "inline search", role: "search", onsubmit}, box, el("button", {type: "submit"}, "Search"));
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
