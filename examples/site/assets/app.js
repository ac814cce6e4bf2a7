// Two optional enhancements: show which server served the page, and filter the list of pages.

import { enableFilter } from "./filter.js";

const here = document.querySelector("[data-served-by]");
if (here && location.host) {
  here.textContent = `This page was served by ${location.host}.`;
}

const search = document.querySelector("[data-find]");
if (search) {
  try {
    const answer = await fetch(new URL("../data/pages.json", import.meta.url));
    if (answer.ok) {
      enableFilter(search, (await answer.json()).pages);
    }
  } catch {
    // The page was opened from a file, or pages.json is missing. Leave all pages listed.
  }
}
