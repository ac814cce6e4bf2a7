// Collects local files from a drop or a file chooser, as {path, file} with a path such as "photos/a.jpg".

import {session} from "./commands.js";
import {el, notify} from "./ui.js";

// Return true for a file that visitors get only if its owner names it.
export const isHidden = ({path}) => new RegExp(session.hidden_names, "i").test(`/${path}`);

// Return the names at the top of the picked paths, with a trailing slash for a folder.
export const topNames = picked => [...new Set(picked.map(({path}) => path.match(/^[^/]*\/?/)[0]))];

export function chooseFiles({isFolder = false, isSingle = false, accept = null}, take) {
  const chooser = el("input", {type: "file", multiple: !isSingle, accept, webkitdirectory: isFolder, hidden: true});
  chooser.addEventListener("cancel", () => chooser.remove());
  chooser.addEventListener("change", () => {
    chooser.remove();
    deliver([...chooser.files].map(file => ({path: file.webkitRelativePath || file.name, file})), take);
  });
  document.body.append(chooser);
  chooser.click();
}

// Pass what is dropped anywhere on the page to `take`, until `signal` aborts.
export function acceptDrops(signal, take) {
  const view = document.getElementById("view");
  const highlight = isOn => view.classList.toggle("dragging", isOn);
  addEventListener("dragover", event => highlight(event.dataTransfer.types.includes("Files")), {signal});
  addEventListener("dragleave", event => event.relatedTarget || highlight(false), {signal});
  addEventListener("drop", async event => {
    highlight(false);
    // The entries are available only until this handler first awaits.
    const entries = [...event.dataTransfer.items].map(item => item.webkitGetAsEntry()).filter(Boolean);
    if (!entries.length || document.querySelector("dialog")) return;
    try {
      deliver((await Promise.all(entries.map(filesIn))).flat(), take);
    } catch (error) {
      notify(`The dropped files could not be read: ${error.message}`, {tone: "bad"});
    }
  }, {signal});
}

function deliver(picked, take) {
  if (picked.length) take(picked);
  else notify("That folder has no files.", {tone: "warn"});
}

async function filesIn(entry) {
  if (entry.isFile) return [{path: entry.fullPath.slice(1), file: await new Promise((...ends) => entry.file(...ends))}];
  const reader = entry.createReader(), found = [];
  // Each call returns only some of the entries.
  for (let some; (some = await new Promise((...ends) => reader.readEntries(...ends))).length;) {
    found.push(...await Promise.all(some.map(filesIn)));
  }
  return found.flat();
}
