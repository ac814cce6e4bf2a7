// Uploads, renames, moves and deletes files of the live release. Each action makes one new release.
//
// A `source` is that release, as {site, release, seen}.

import {urlOf} from "../api.js";
import {consent} from "../consent.js";
import {bytes} from "../dashboard/format.js";
import {openDialog} from "../dialog.js";
import {changeList} from "../lists.js";
import {currentRoute, hrefOf, isFolder, parentOf} from "../routing.js";
import {filesBody, progressBar, sendFiles} from "../site_upload.js";
import {el, message, note, reportChange, warnings} from "../ui.js";
import {hiddenFilesChoice} from "../upload_panel.js";
import {files} from "../wording.js";
import {LISTED_NAMES, subjectOf} from "./file_actions.js";

export const NEW_RELEASE = "This makes a new release, which visitors see at once. You can roll back afterwards.";

export const pathIn = (site, name) => name.slice(site.length - 1);

const editUrl = ({site, release}, query) => urlOf("site-edits", {site, based_on: release, ...query});

// Report an edit, and show the current page in the new release. `changed` replaces parameters of that page.
export function showEdit(made, {site, release}, changed = {}) {
  const {page, parameters} = currentRoute();
  history.replaceState(history.state, "", hrefOf(page, {...parameters, ...parameters.release && {release: made.release}, ...changed}));
  reportChange(made.is_new ? `Release ${made.release} of ${site} is live. To undo this, roll back to release ${release}.`
    : "Nothing has changed, so no release was made.", {more: made.warnings});
}

// `edit` returns {summary, picked, fields, query, page} for the form's current values.
function openEditDialog(title, source, {body, edit, ...options}) {
  const asking = consent(), progress = progressBar();
  openDialog(title, {
    ...options,
    // A consent holds only for the values for which it was asked.
    body: [el("div", {class: "stack", oninput: asking.clear}, body), note(NEW_RELEASE), asking.box, progress],
    run: async signal => {
      const {summary, picked = [], fields, query, page} = edit();
      const send = answer => sendFiles(editUrl(source, {message: summary.slice(0, 200), ...query, ...answer}), filesBody(picked, fields), progress, signal, source.seen);
      showEdit(await asking.run(send), source, page);
    },
  });
}

// `signal` aborts when the user leaves the folder's page.
export async function uploadToSite(path, source, dropped, signal) {
  const picked = dropped.map(each => ({...each, path: path.slice(source.site.length) + each.path})), hidden = hiddenFilesChoice(picked);
  const names = filesBody(picked.map(each => ({...each, file: new Blob()})));
  const found = await sendFiles(editUrl(source, {dry_run: true}), names, progressBar(), signal, source.seen), {count, paths} = found.replaced;
  openEditDialog(`Upload to ${path}`, source, {
    body: [
      el("p", {}, `${files(picked.length)}, ${bytes(picked.reduce((sum, {file}) => sum + file.size, 0))}. The site's other files stay.`),
      count > 0 && [message("warn", `This replaces ${files(count)} with the same name.`), changeList(paths.map(each => ["warn", "replaced", each]), count)],
      warnings(found.warnings), hidden.control,
    ],
    submit: "Upload and publish",
    edit: () => {
      const chosen = hidden.chosen();
      return {summary: `Upload ${chosen.length === 1 ? `/${chosen[0].path}` : files(chosen.length)}`, picked: chosen, query: {include_hidden: hidden.areIncluded()}};
    },
  });
}

export function deleteFromSite(names, source) {
  const paths = names.map(name => pathIn(source.site, name)), shown = currentRoute().parameters.name;
  openEditDialog(`Delete ${subjectOf(names)} from the site?`, source, {
    body: [
      changeList(paths.slice(0, LISTED_NAMES).map(path => ["bad", "delete", path]), paths.length),
      names.some(isFolder) && el("p", {}, "A folder is deleted with everything in it."),
    ],
    submit: "Delete and publish", isDestructive: true,
    edit: () => ({summary: `Delete ${subjectOf(names)}`, fields: {remove: paths}, page: shown && {name: null, path: parentOf(shown)}}),
  });
}

// `targets` returns a Map from each old name to its new name.
export function moveInSite(verb, names, source, body, targets) {
  const {site} = source, summary = `${verb} ${subjectOf(names)}`, shown = currentRoute().parameters.name;
  openEditDialog(summary, source, {
    body, submit: `${verb} and publish`,
    edit: () => {
      const moves = [...targets()];
      if (!moves.every(([, target]) => target.startsWith(site))) throw new Error(`Deployed files can be moved only within their site. Choose a folder in ${site}.`);
      const rename = Object.fromEntries(moves.map(pair => pair.map(name => pathIn(site, name))));
      return {summary, fields: {rename}, page: shown && {name: moves[0][1]}};
    },
  });
}
