// One site: its domains, releases and traffic.

import {get} from "../api.js";
import {loader} from "../lists.js";
import {actions, card, fill, heading, link, siteLink} from "../ui.js";
import {deployZone} from "./deploy.js";
import {domainsCard} from "./domains.js";
import {releasesCard} from "./releases.js";
import {trafficCard} from "./traffic.js";

export function sitePage({session, parameters, signal}) {
  const buttons = actions();
  const content = loader(() => get("site", {site: parameters.site}), site => {
    fill(buttons, site.url && siteLink("Visit site", site.url, "button"));
    return [
      releasesCard(session, site),
      site.may_deploy && card("Deploy", null, deployZone(session, site.site, signal)),
      domainsCard(session, site),
      trafficCard(site.site),
    ];
  });
  return [heading(parameters.site, {crumbs: link("Sites", "sites"), buttons}), content];
}
