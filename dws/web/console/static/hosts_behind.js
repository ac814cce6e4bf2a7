// After a change, warns of the hosts that have not heard of it, until they have.

import {get} from "./api.js";
import {$} from "./dashboard/dom.js";
import {fill, warnings} from "./ui.js";

// Many changes in a row, such as the files of an upload, share one check.
const DELAY_MS = 300;
const REPEAT_MS = 10_000;

let timer;

function checkAfter(delayMs) {
  clearTimeout(timer);
  timer = setTimeout(async () => {
    const found = await get("hosts-behind").catch(error => ({warnings: [`could not check that every host has the latest changes: ${error.message}`]}));
    fill($("hosts-behind"), warnings(found.warnings.map(each => each[0].toUpperCase() + each.slice(1))));
    if (found.warnings.length) checkAfter(REPEAT_MS);
  }, delayMs);
}

export const watchChanges = () => addEventListener("dws-changed", () => checkAfter(DELAY_MS));
