// One site: its domains, releases and traffic.

import {get} from "../api.js";
import {loader} from "../lists.js";
import {actions, card, fill, heading, link, message, siteLink} from "../ui.js";
import {deployZone} from "./deploy.js";
import {domainsCard} from "./domains.js";
import {releasesCard} from "./releases.js";
import {trafficCard} from "./traffic.js";

export function sitePage({session, parameters, signal}) {
  const buttons = actions();
  const content = loader(() => get("site", {site: parameters.site}), site => {
    fill(buttons, site.is_reachable && site.url && siteLink("Visit site", site.url, "button"));
    return [
      !site.is_reachable && message("warn", "Visitors cannot open this site or its previews yet, because it is private and has no domain. ",
        session.is_admin ? "Add a domain below, or make its bucket public." : "Ask your administrator to add a domain."),
      releasesCard(session, site),
      site.may_deploy && card("Deploy", null, deployZone(session, site.site, signal)),
      domainsCard(session, site),
      trafficCard(site.site),
    ];
  });
  return [heading(parameters.site, {crumbs: link("Sites", "sites"), buttons}), content];
}
