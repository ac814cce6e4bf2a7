// Edits or replaces one file of the active release, which makes a new release.

import {get, open, urlOf} from "../api.js";
import {consent} from "../consent.js";
import {bytes} from "../dashboard/format.js";
import {openDialog} from "../dialog.js";
import {editableText} from "../editable_text.js";
import {chooseFiles} from "../picking.js";
import {baseName, hrefOf, navigate} from "../routing.js";
import {sendRelease} from "../site_upload.js";
import {actions, button, el, field, fill, input, message} from "../ui.js";
import {temporaryUrl} from "./file_actions.js";
import {NEW_RELEASE, pathIn, showEdit} from "./site_files.js";

const EDIT_MAX_BYTES = 1024 * 1024;
const BINARY_TYPE = /^(image\/(?!svg)|audio\/|video\/|font\/|application\/(pdf|zip|gzip|wasm))/;
const EDIT_LOCALLY = "Download it, change it on your computer, and use Replace.";

// `source` is the active release, as {site, release, seen}.
export const editButtons = (session, file, source) => [
  !BINARY_TYPE.test(file.content_type) && button("Edit", () => editDialog(file, source)),
  button("Replace", () => chooseFiles({isSingle: true}, ([picked]) => replaceDialog(file, source, picked.file))),
];

const extensionOf = name => name.toLowerCase().match(/\.[^./]*$/)?.[0];
const messageInput = value => input("message", {maxlength: "1000", spellcheck: "true", value: value.slice(0, 1000)});
const messageField = control => field("Message", control, NEW_RELEASE);
const readText = async (name, source) => editableText(await (await open(await temporaryUrl(name, source))).arrayBuffer());

async function publish(name, {site, release, seen}, content, text, {asking, ...options}) {
  const query = {site, path: pathIn(site, name), based_on: release, message: text};
  const made = await asking.run(answer => sendRelease("PUT", urlOf("site-file", {...query, ...answer}), content, {...options, seen}));
  showEdit(JSON.parse(made), {site, release});
}

function replaceDialog({name, size_bytes: sizeBytes}, source, local) {
  const text = messageInput(`Replace ${pathIn(source.site, name)}`), progress = el("progress", {hidden: true, "aria-label": "Upload"});
  const onProgress = sentBytes => Object.assign(progress, {hidden: false, value: sentBytes / (local.size || 1)});
  const asking = consent();
  openDialog(`Replace ${baseName(name)}`, {
    body: [
      el("p", {class: "text"}, `${baseName(name)} (${bytes(sizeBytes)}) gets the content of your file ${local.name} (${bytes(local.size)}), and keeps its name.`),
      extensionOf(local.name) !== extensionOf(name) && message("warn", "The two names have different extensions. Is this the right file?"),
      messageField(text), asking.box, progress,
    ],
    submit: "Replace and publish",
    run: signal => publish(name, source, local, text.value, {asking, onProgress, signal}).finally(() => progress.hidden = true),
  });
}

async function editDialog({name, size_bytes: sizeBytes}, source) {
  if (sizeBytes > EDIT_MAX_BYTES) throw new Error(`Files over ${bytes(EDIT_MAX_BYTES)} cannot be edited here. ${EDIT_LOCALLY}`);
  let base = source, original = await readText(name, source);
  if (!original) throw new Error(`This file is not text in UTF-8, so editing it here could damage it. ${EDIT_LOCALLY}`);
  const editor = el("textarea", {name: "content", class: "editor", spellcheck: "false", autocapitalize: "off", "aria-label": "Content"}, original.text);
  const text = messageInput(`Edit ${pathIn(source.site, name)}`), draft = keepDraft(name, source.release, editor), asking = consent();
  editor.addEventListener("input", asking.clear);

  // After someone else's deploy, the user may save again only if that deploy has left this file as it was.
  const explainConflict = async error => {
    const {release: active, seen} = (await get("site", {site: base.site})).releases.find(({state}) => state === "shown") ?? {};
    if (!active || active === Number(base.release)) throw error;
    const current = {site: base.site, release: active}, refusal = `Nothing was saved, because release ${active} has become active in the meantime`;
    const theirs = await readText(name, current).catch(failure => failure.status === 404 ? null : Promise.reject(error));
    if (theirs?.text !== original.text) {
      navigate(hrefOf("files", theirs ? {name, ...current} : {path: base.site, ...current}));
      throw new Error(`${refusal}, and has changed or removed this file. Copy your changes, cancel, and edit the new version.`);
    }
    [base, original] = [{...current, seen}, theirs];
    throw new Error(`${refusal}. It has not changed this file, so you can save again to add your change to it.`);
  };
  openDialog(`Edit ${baseName(name)}`, {
    body: [draft.offer, editor, messageField(text), asking.box],
    submit: "Save and publish",
    run: signal => publish(name, base, new Blob([original.encode(editor.value)]), text.value, {asking, signal})
      .then(draft.discard, error => error.status === 409 ? explainConflict(error) : Promise.reject(error)),
  });
}

// Keep unsaved text in this tab, so that it survives a closed dialog, a reload and an expired key.
function keepDraft(name, release, editor) {
  const key = `dws-draft:${name}`, saved = JSON.parse(sessionStorage.getItem(key)), offer = el("div", {hidden: true});
  const show = (...content) => fill(offer, message("warn", content)).hidden = false;
  const discard = () => {
    sessionStorage.removeItem(key);
    offer.hidden = true;
  };
  const store = () => {
    try {
      sessionStorage.setItem(key, JSON.stringify({release, text: editor.value}));
    } catch {
      show("The browser has no space for a draft, so this text is lost if you leave without saving.");
    }
  };
  const restore = () => {
    editor.value = saved.text;
    offer.hidden = true;
    store();
  };
  editor.addEventListener("input", store);
  if (saved && saved.text !== editor.value) {
    const caution = Number(saved.release) === Number(release) ? "" : ` It is based on release ${saved.release}, and lacks any later changes.`;
    show(`You have unsaved text for this file.${caution}`, actions(button("Discard it", discard), button("Restore it", restore)));
  }
  return {offer, discard};
}
