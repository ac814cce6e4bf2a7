// A file or folder page shows either the stored files or one release of a site. Its parameters say which.

import {get} from "../api.js";
import {baseName, parentOf} from "../routing.js";
import {crumbsTo, link} from "../ui.js";

const TOO_LARGE = 413;

// Return the `first` page and a function to `load` the others. A list that is too long has `whyUnsorted` and no `sort`.
export async function loadListing({path, search, sort = "name"}, source) {
  const listing = async sort => {
    const load = cursor => get("folder", {path, contains: search, sort, cursor, ...source});
    const first = await load();
    return {first, load, sort, source, isEmpty: !(first.folders.length || first.files.length || first.cursor)};
  };
  try {
    return await listing(sort);
  } catch (error) {
    if (error.status !== TOO_LARGE) throw error;
    return {...await listing(null), whyUnsorted: error.message};
  }
}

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
