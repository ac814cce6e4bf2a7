// One file: its preview, its metadata and its versions.

import {describeFile, get} from "../api.js";
import {dws} from "../commands.js";
import {bytes} from "../dashboard/format.js";
import {BUTTONS, DATE, NUMBER, emptyState, loader, pagedTable} from "../lists.js";
import {baseName} from "../routing.js";
import {actions, button, card, command, crumbsTo, details, fill, heading, note, pill, sub} from "../ui.js";
import {date, exactDate, hasHistory} from "../wording.js";
import {deleteFileDialog, download, restoreDialog, shareDialog} from "./file_actions.js";
import {previewOf} from "./preview.js";

const COLUMNS = ["Became current", "State", ["Size", NUMBER], ["Current until", DATE], BUTTONS];

export function filePage({session, parameters: {name}}) {
  const buttons = actions(), loadVersions = cursor => get("versions", {name, cursor});
  const content = loader(() => Promise.all([describeFile(name), loadVersions()]), ([file, first]) => {
    const {folder} = first;
    fill(buttons, file && [
      folder.may_write && button("Delete", () => deleteFileDialog(file, folder)),
      button("Share", () => shareDialog(name)),
      button("Download", () => download(name), "primary"),
    ]);
    const rowsOf = page => page.versions.map(version => versionRow(version, folder, file));
    return [
      card("Preview", null, file ? loader(() => previewOf(file), preview => preview) : emptyState("This file does not exist now.")),
      file && card("Details", null, detailsOf(file), command(dws("stat", name))),
      card("Versions", !hasHistory(folder) && note("This folder keeps no history."),
        pagedTable(COLUMNS, first, loadVersions, rowsOf, "No version of this file is kept."), command(dws("history", name))),
    ];
  });
  return [heading(baseName(name), {crumbs: crumbsTo(name, session, ["Files", "files"]), buttons}), content];
}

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
    button("Download", () => download(version.name, version.version), "quiet", `version ${version.version}`),
    !version.is_current && folder.may_write && button("Restore", () => restoreDialog(version, file && folder), "quiet", `version ${version.version}`)),
];
