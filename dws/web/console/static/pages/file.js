// One file: its preview, its metadata and its versions.

import {describeFile, get} from "../api.js";
import {dws} from "../commands.js";
import {bytes} from "../dashboard/format.js";
import {BUTTONS, DATE, NUMBER, emptyState, loader, pagedTable} from "../lists.js";
import {baseName, parentOf, visible} from "../routing.js";
import {actions, button, card, command, details, el, fill, heading, link, note, pill, sub} from "../ui.js";
import {date, exactDate, hasHistory} from "../wording.js";
import {deleteDialog, download, publicUrl, restoreDialog, shareDialog} from "./file_actions.js";
import {linksCard} from "./links.js";
import {moveDialog, renameDialog} from "./moving.js";
import {previewOf} from "./preview.js";
import {editButtons} from "./site_edits.js";
import {deleteFromSite} from "./site_files.js";
import {crumbsOf, mayDeploy, sourceOf} from "./sources.js";

const COLUMNS = ["Became current", "State", ["Size", NUMBER], ["Current until", DATE], BUTTONS];

export function filePage({session, parameters}) {
  const {name} = parameters, source = sourceOf(parameters), buttons = actions();
  return [
    heading(visible(baseName(name)), {crumbs: crumbsOf(name, session, source), buttons}),
    source.site ? deployedFile(session, name, source, buttons) : storedFile(session, name, buttons),
  ];
}

const deployedFile = (session, name, source, buttons) => loader(() => describeFile(name, source), file => {
  if (!file) return emptyState(`Release ${source.release} has no such file.`);
  const edited = {...source, seen: file.seen};
  fill(buttons,
    file.is_live && mayDeploy(session, source.site) && [
      button("Delete", () => deleteFromSite([name], edited)),
      button("Rename", () => renameDialog(file, edited)),
      editButtons(session, file, edited),
    ],
    button("Download", () => download(name, source), "primary"));
  return [card("Preview", null, preview(file, source)), card("Details", null, detailsOf(file), publicUrl(file))];
});

function storedFile(session, name, buttons) {
  const loadVersions = cursor => get("versions", {name, cursor});
  return loader(() => Promise.all([describeFile(name), loadVersions()]), ([file, first]) => {
    const {folder} = first;
    fill(buttons, file && [
      folder.may_delete_files && [
        button("Delete", () => deleteDialog([file], folder)),
        button("Rename", () => renameDialog(file)),
        button("Move", () => moveDialog(session, [file], parentOf(name))),
      ],
      button("Share", () => shareDialog(file)),
      button("Download", () => download(name), "primary"),
    ]);
    const formerNames = el("div"), moves = [];
    const rowsOf = page => {
      moves.push(...page.former_names);
      fill(formerNames, moves.map(formerNameNote));
      return page.versions.map(version => versionRow(version, folder, file));
    };
    return [
      card("Preview", null, file ? preview(file, {version: file.version}) : emptyState(absenceText(first.versions[0]))),
      file && card("Details", null, detailsOf(file), publicUrl(file), command(dws("stat", name))),
      file && linksCard(name),
      card("Versions", !hasHistory(folder) && note("This folder keeps no history."),
        pagedTable(COLUMNS, first, loadVersions, rowsOf, "No version of this file is kept."), formerNames, command(dws("history", name))),
    ];
  });
}

const absenceText = newest => newest ? `This file was deleted or moved on ${exactDate(newest.current_until)}. You can restore one of the versions below.`
  : "There is no file of this name.";

const formerNameNote = ({name, moved_at: at}) =>
  note(`Until ${exactDate(at)}, this file was called ${visible(name)}. `, link("Show its earlier versions", "files", {name}));

const preview = (file, options) => loader(() => previewOf(file, options), content => content);

const detailsOf = file => details([
  ["Size", `${bytes(file.size_bytes)} (${file.size_bytes.toLocaleString("en")} bytes)`],
  ["Type", file.content_type],
  ["Modified", date(file.modified_at)],
  file.expires_at && ["Expires", date(file.expires_at)],
  ...Object.entries(file.metadata),
]);

const versionRow = (version, folder, file) => [
  [exactDate(version.current_since ?? version.modified_at), sub(`version ${version.version}`)],
  version.is_current ? pill("current", "good") : version.was_removed ? pill("deleted", "bad") : pill("replaced"),
  bytes(version.size_bytes),
  !version.is_current && exactDate(version.current_until),
  actions(
    button("Download", () => download(version.name, {version: version.version}), "quiet", `version ${version.version}`),
    !version.is_current && folder.may_write && button("Restore", () => restoreDialog(version, file && folder), "quiet", `version ${version.version}`)),
];
