// The buttons that delete a bucket or a site. Their dialog shows what will go, and asks for the name.

import {get, remove} from "../api.js";
import {dws} from "../commands.js";
import {bytes, count} from "../dashboard/format.js";
import {openDialog} from "../dialog.js";
import {hrefOf, navigate} from "../routing.js";
import {button, details, el, field, input, message, note, notify} from "../ui.js";
import {period} from "../wording.js";

export const deleteBucketButton = ({may_delete: mayDelete, name, path}) => mayDelete && button("Delete", async () => {
  const plan = await get("bucket-removal", {name});
  removalDialog(plan, {
    kind: "bucket", name, page: "files", line: dws("bucket", "rm", "-r", name.startsWith("-") ? path : name),
    history: "An administrator can bring the files back",
    send: () => remove("buckets", {name, plan: plan.plan, seen: plan.seen}),
  });
}, "quiet red", `the bucket ${name}`);

export const deleteSiteButton = ({may_delete: mayDelete, site, seen}) => mayDelete && button("Delete site", async () => {
  const plan = await get("site-removal", {site});
  const lines = [
    ...[...plan.redirects, ...plan.domains].map(host => dws("domain", "rm", host)),
    ...plan.certificates.map(host => dws("cert", "rm", host)),
    plan.pages && dws("rm", "-r", "--releases", site),
  ];
  removalDialog(plan, {
    kind: "site", name: site.slice(1, -1), page: "sites", line: lines.filter(Boolean).join(" && "),
    history: "You can restore the files and releases from the history",
    remarks: [
      plan.files > 0 && plan.sites.length > 0 &&
        message("warn", `The files that were uploaded to ${site} without a deploy are deleted too, because they could otherwise become public. Move them first if you need them.`),
      note("The bucket and its access keys stay.", plan.apps.length > 0 && " The prefixes of the apps stay reserved."),
    ],
    send: () => remove("site", {site, plan: plan.plan, seen: {...seen, ...plan.seen}}),
  });
}, "red");

function summary(plan) {
  const names = (label, values) => values.length > 0 && [label, values.map(each => el("div", {}, each))];
  const number = (label, value) => value > 0 && [label, count(value)];
  return details([
    names("Access keys", plan.keys), names("Domains", plan.domains), names("Redirects", plan.redirects), names("Proxies", plan.proxies),
    names("Certificates", plan.certificates), names("Sites", plan.sites), names("Data of apps", plan.apps),
    number("Releases", plan.releases), number("Previews", plan.previews), number("Uploaded files", plan.files),
    number("Earlier S3 versions", plan.versions), number("Unfinished uploads", plan.uploads), ["Size", bytes(plan.size_bytes)],
  ]);
}

function removalDialog(plan, {kind, name, page, line, history, remarks, send}) {
  const typed = input("confirmation", {required: true});
  const body = [
    el("p", {}, "All of this will be deleted:"), summary(plan), remarks,
    plan.shared_keys.length > 0 && note(`These keys lose only their grants for this bucket: ${plan.shared_keys.join(", ")}.`),
    plan.kept_certificates.length > 0 && note(`These certificates stay, because they may cover other names: ${plan.kept_certificates.join(", ")}.`),
    plan.history_s === 0 ? message("warn", "This cannot be undone, because the bucket keeps no history.")
      : note(`${history}${plan.history_s ? ` for ${period(plan.history_s)}` : ""}.`),
    field(`Type “${name}” to confirm`, typed),
  ];
  openDialog(`Delete the ${kind} ${name}?`, {
    body, line: () => line, submit: `Delete ${kind}`, isDestructive: true,
    run: async () => {
      if (typed.value.trim().replace(/^\/|\/$/g, "") !== name.trim()) throw new Error(`The name does not match. Type “${name}”.`);
      await send();
      navigate(hrefOf(page));
      notify(`Deleted the ${kind} ${name}.`, {line});
    },
  });
}
