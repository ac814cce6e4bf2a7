// Downloading, sharing, deleting and restoring files.

import {fileUrl, get, hasKey, open, post, remove} from "../api.js";
import {dws, shell} from "../commands.js";
import {bytes} from "../dashboard/format.js";
import {openDialog} from "../dialog.js";
import {baseName, refresh} from "../routing.js";
import {copyable, el, field, note, notify, select} from "../ui.js";
import {DAY_S, date, exactDate, files, period, recoveryText} from "../wording.js";

// A download only has to begin within this time.
const DOWNLOAD_LINK_S = 60;
const SHARE_PERIODS = [600, 3600, DAY_S, 7 * DAY_S];

export const temporaryUrl = async (name, version) => (await post("links", {name, version, valid_s: DOWNLOAD_LINK_S})).url;

export async function download(name, version) {
  el("a", {href: await temporaryUrl(name, version), download: ""}).click();
  notify(`Downloading ${baseName(name)}.`, {line: dws("get", name, version && ["--version", version])});
}

export function shareDialog(name) {
  const validS = select("valid", SHARE_PERIODS.map(each => [each, period(each)]), DAY_S);
  // S3 cannot name a top-level file.
  const line = name.lastIndexOf("/") > 0 && (() => shell("aws", "s3", "presign", `s3:/${name}`, "--expires-in", validS.value, "--endpoint-url", "S3_GATEWAY_URL"));
  openDialog(`Share ${baseName(name)}`, {
    body: [field("The link works for", validS), note("Anyone with the link can download this file without a key. If you replace the file, the link leads to the new content.")],
    line, submit: "Create link",
    run: async () => {
      const link = await post("links", {name, valid_s: Number(validS.value)});
      openDialog("Your link", {body: [
        copyable("Link", location.origin + link.url),
        note(`It expires on ${date(link.expires_at)}. It stops working earlier if the file is deleted${hasKey() ? " or your access key is revoked" : " or the console restarts"}.`),
      ]});
    },
  });
}

export function deleteFileDialog(file, folder) {
  const line = () => dws("rm", file.name);
  openDialog(`Delete ${baseName(file.name)}?`, {
    body: el("p", {class: "text"}, `This deletes ${file.name} (${bytes(file.size_bytes)}). ${recoveryText(folder)}`),
    line, submit: "Delete", isDestructive: true,
    run: async () => {
      await open(fileUrl(file.name), {method: "DELETE"});
      refresh();
      notify(`Deleted ${file.name}.`, {line: line()});
    },
  });
}

export async function deleteFolderDialog(path) {
  const folder = await get("folder-size", {path}), line = () => dws("rm", "-r", path);
  const amount = `${folder.has_more ? "more than " : ""}${files(folder.files)} (${bytes(folder.size_bytes)})`;
  openDialog(`Delete the folder ${baseName(path)}?`, {
    body: [el("p", {class: "text"}, `This deletes ${amount} in ${path} and its subfolders. ${recoveryText(folder)}`), note("Deployed releases are kept.")],
    line, submit: "Delete", isDestructive: true,
    run: async signal => {
      const {removed} = await remove("folder", {path}, signal);
      refresh();
      notify(`Deleted ${files(removed)} in ${path}.`, {line: line()});
    },
  });
}

// `folder` is given if the restore replaces a current version.
export function restoreDialog(version, folder) {
  const line = () => dws("undo", version.name, "--version", version.version);
  const restored = `the version of ${exactDate(version.modified_at)} (${bytes(version.size_bytes)})`;
  openDialog(`Restore ${baseName(version.name)}?`, {
    body: el("p", {class: "text"}, folder ? `This replaces the current content of ${version.name} with ${restored}. ${recoveryText(folder)}`
      : `This brings ${version.name} back, in ${restored}.`),
    line, submit: "Restore",
    run: async () => {
      await post("versions", {name: version.name, version: version.version});
      refresh();
      notify(`Restored ${version.name}.`, {line: line()});
    },
  });
}
