// The list of buckets, which is the first page.

import {get} from "../api.js";
import {dws} from "../commands.js";
import {bytes, count} from "../dashboard/format.js";
import {BUTTONS, NUMBER, loader, table} from "../lists.js";
import {actions, button, card, command, declared, el, heading, link, pill, sub} from "../ui.js";
import {historyText, isPartlyPublic} from "../wording.js";
import {bucketSettingsDialog, newBucketDialog} from "./bucket_settings.js";
import {deleteBucketButton} from "./removal.js";

export const NO_FOLDERS = "Your key may not read any files. It can only deploy sites.";
export const folderLabel = folder => folder.name ?? (folder.path === "/" ? "Top level" : folder.path);

export function bucketsPage({session}) {
  const buttons = session.is_admin && actions(button("Create bucket", newBucketDialog, "primary"));
  return [heading("Files", {buttons}), bucketsCard(session)];
}

export function bucketsCard(session) {
  const columns = ["Bucket", "Size and quota", ["Files", NUMBER], "Visibility", "History", BUTTONS];
  const list = loader(() => get("buckets"), ({buckets}) => table(columns, buckets.map(each => row(each, session)), NO_FOLDERS));
  return card("Buckets", null, list, command(dws("bucket", "ls")));
}

const withRedirects = (domains, redirects) => [...domains, ...redirects.map(host => `${host} (redirect)`)];

function row(bucket, session) {
  const name = link(folderLabel(bucket), "files", {path: bucket.path});
  if (bucket.path === "/") return [[name, sub("Files outside the buckets")], "", "", visibility({...bucket, has_inner_passwords: false}), historyText(bucket), ""];
  const isCounted = bucket.name !== undefined;
  const buttons = actions(
    session.is_admin && button("Settings", () => bucketSettingsDialog(bucket), "quiet", `of ${bucket.name}`), deleteBucketButton(bucket));
  const hosts = isCounted ? withRedirects(bucket.domains, bucket.redirects) : [];
  return [
    [name, sub(bucket.is_removed ? "Removed; its history remains" : hosts.join(", ")), declared(bucket)],
    isCounted && usage(bucket, session), isCounted && count(bucket.files), visibility(bucket), historyText(bucket), buttons,
  ];
}

export function visibility(folder) {
  const {published_at: domains, redirects, listable} = folder;
  const password = folder.password_for ? ", with a password" : folder.has_inner_passwords ? ", partly with a password" : "";
  const remarks = password + (listable ? ", listable" : ""), tone = folder.password_for && !listable ? "good wrapping" : "warn wrapping";
  if (folder.public) return pill(`public${remarks}`, password ? tone : "warn");
  if (domains.length) {
    const hosts = withRedirects(domains, redirects);
    const shown = hosts.length > 2 ? `${hosts[0]} and ${hosts.length - 1} more` : hosts.join(", ");
    return Object.assign(pill(`published at ${shown}${remarks}`, tone), {title: hosts.join(", ")});
  }
  if (isPartlyPublic(folder)) return pill(`partly public${remarks}`, password ? tone : "warn");
  return listable ? pill("names are public", "warn") : pill("private", "good");
}

function usage({size_bytes: sizeBytes, quota_bytes: quotaBytes, space}, session) {
  const share = quotaBytes ? Math.min(1, sizeBytes / quotaBytes) : 0;
  // The file list explains a bucket that has mostly files, so that one needs advice only when it is full.
  const parts = [
    sizeBytes > space.file_bytes && sub(space.text),
    (share >= .9 || 2 * space.upload_bytes > sizeBytes) && sub(`To free space, ${session.is_admin ? "" : "an admin can "}${space.remedy}`),
  ];
  if (!quotaBytes) return [`${bytes(sizeBytes)}, no quota`, parts];
  const filled = el("i", {class: share >= .9 && "full"});
  filled.style.width = `${sizeBytes && Math.max(1.5, 100 * share)}%`;
  return [`${bytes(sizeBytes)} of ${bytes(quotaBytes)}`, el("span", {class: "bar", "aria-hidden": "true"}, filled), parts];
}
