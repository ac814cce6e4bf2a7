// A file or folder page shows either the stored files or one release of a site. Its parameters say which.

import {baseName, parentOf} from "../routing.js";
import {crumbsTo, link} from "../ui.js";

export const sourceOf = ({site, release}) => site ? {site, release: Number(release)} : {};

export const mayDeploy = (session, site) => session.deploy_folders.some(granted => site.startsWith(granted));
export const maySeeSite = (session, site) => mayDeploy(session, site) || session.folders.some(granted => site.startsWith(granted));

export const titleOf = (name, source) => name === source.site ? `Release ${source.release}` : baseName(name) || "Top level";

export function crumbsOf(name, session, source) {
  const {site} = source, crumbs = [];
  if (!site) return crumbsTo(name, session, ["Files", "files"]);
  for (let path = name; path.length > site.length;) {
    path = parentOf(path);
    crumbs.unshift(link(titleOf(path, source), "files", {path, ...source}));
  }
  return [link("Sites", "sites"), link(site.slice(1, -1) || "Top level", "sites", {site}), crumbs];
}
