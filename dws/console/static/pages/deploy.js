// Deploys a dropped or chosen folder as a new release.

import {upload, urlOf} from "../api.js";
import {dws, gatewayFlags, localPath} from "../commands.js";
import {bytes} from "../dashboard/format.js";
import {openDialog} from "../dialog.js";
import {acceptDrops, chooseFiles, topNames} from "../picking.js";
import {hrefOf, navigate} from "../routing.js";
import {button, checkbox, el, field, input, message, notify} from "../ui.js";
import {hiddenFilesChoice} from "../upload_panel.js";
import {files} from "../wording.js";

// `site` is null if the user should name it.
export function deployZone(session, site, signal) {
  const take = picked => deployDialog(session, site, picked);
  acceptDrops(signal, take);
  return el("div", {class: "drop"}, el("p", {}, "Drop a folder with an index.html anywhere on this page to deploy it."),
    button("Choose a folder", () => chooseFiles({isFolder: true}, take)));
}

function deployDialog(session, site, dropped) {
  // A single folder is the site's root, as in `dws deploy DIR`.
  const tops = topNames(dropped), root = tops.length === 1 && tops[0].endsWith("/") ? tops[0] : "";
  const picked = dropped.map(({path, file}) => ({path: path.slice(root.length), file}));
  // An admin gets no default, because a deploy to / would hide every site that has no release.
  const granted = session.deploy_folders[0];
  const target = input("site", {required: true, value: site ?? (granted === "/" ? "" : granted), placeholder: "/blog"});
  const text = input("message", {maxlength: "1000", spellcheck: "true"}), isPreview = input("preview", {type: "checkbox"});
  const hidden = hiddenFilesChoice(picked), progress = el("progress", {value: "0", hidden: true, "aria-label": "Upload"});
  const line = () => dws("deploy", localPath(root || "."), "--to", target.value.trim() || "SITE", text.value && ["-m", text.value],
    isPreview.checked && "--preview", hidden.areIncluded() ? "--include-hidden" : hidden.flag(), gatewayFlags(session));
  openDialog(site ? `Deploy to ${site}` : "Deploy a site", {
    body: [
      el("p", {}, `${files(picked.length)}, ${bytes(picked.reduce((sum, {file}) => sum + file.size, 0))}. `,
        "They replace everything that visitors see there. You can roll back afterwards."),
      !picked.some(({path}) => /^index\.html?$/.test(path)) && message("warn", "There is no index.html at the top of this folder, so the site would have no front page. Is this the right folder?"),
      !site && field("Site", target, "A path such as /blog. In a private bucket, a site needs a domain. Anywhere else, everyone can read it."),
      field("Message", text, "What has changed? It is shown in the list of releases."),
      checkbox("Only make a preview", isPreview, "It gets a secret address, and visitors see no change."),
      hidden.control, progress,
    ],
    line, submit: "Deploy",
    run: async signal => {
      const query = {site: target.value, message: text.value, preview: isPreview.checked, include_hidden: hidden.areIncluded()};
      const made = await send(query, hidden.chosen(), progress, signal);
      navigate(hrefOf("sites", {site: made.site}));
      const outcome = !made.is_new ? "already has these files" : made.state === "preview" ? "is ready as a preview" : "is live";
      notify(`Release ${made.release} of ${made.site} ${outcome}.`, {line: line(), more: made.warnings});
    },
  });
}

// The browser reads the Blob's parts from the disk as it sends them.
async function send(query, picked, progress, signal) {
  const list = JSON.stringify({files: picked.map(({path, file}) => ({path: `/${path}`, size: file.size}))});
  const body = new Blob([list, "\n", ...picked.map(({file}) => file)]);
  // Without a value, the bar shows that the release is still being stored.
  const onProgress = sentBytes => sentBytes < body.size ? progress.value = sentBytes / body.size : progress.removeAttribute("value");
  progress.hidden = false;
  try {
    return JSON.parse(await upload("POST", urlOf("deploys", query), body, {onProgress, signal}));
  } finally {
    progress.hidden = true;
  }
}
