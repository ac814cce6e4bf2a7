// Previews a stored file without running it. Images and players run no script, even in SVG. A PDF file goes to the
// browser's own viewer, and anything else is shown as text.

import {open} from "../api.js";
import {bytes} from "../dashboard/format.js";
import {emptyState} from "../lists.js";
import {el, note} from "../ui.js";
import {temporaryUrl} from "./file_actions.js";

const TEXT_MAX_BYTES = 256 * 1024;
const IMAGE_MAX_BYTES = 32 * 1024 * 1024;
const READ_LINK_S = 60;
const NO_PREVIEW = "There is no preview for this kind of file. Download it instead.";

// `options` name the version or the release of the file.
export async function previewOf(file, options) {
  if (!file.size_bytes) return emptyState("This file is empty.");
  const isImage = file.content_type.startsWith("image/");
  if (isImage && file.size_bytes > IMAGE_MAX_BYTES) return emptyState(`Images over ${bytes(IMAGE_MAX_BYTES)} have no preview.`);
  const url = await temporaryUrl(file.name, {...options, valid_s: READ_LINK_S});
  if (isImage) {
    const image = el("img", {class: "preview", src: url, alt: `Preview of ${file.name}`});
    return image.decode().then(() => image, () => emptyState("The browser cannot display this image."));
  }
  const data = await firstBytes(url), content = textOf(data);
  if (String.fromCharCode(...data.slice(0, 5)) === "%PDF-") return pdfViewer(file, options);
  // The content decides, because a name that ends with .ts may be a video or TypeScript.
  if (content === null) return player(file, options);
  return [
    el("pre", {class: "preview text", tabindex: "0", role: "group", "aria-label": "Content"}, content),
    file.size_bytes > TEXT_MAX_BYTES && note(`Only the first ${bytes(TEXT_MAX_BYTES)} are shown.`),
  ];
}

async function pdfViewer(file, options) {
  if (navigator.pdfViewerEnabled === false) return emptyState("This browser cannot display PDF files. Download the file instead.");
  return el("iframe", {class: "preview", src: await temporaryUrl(file.name, {...options, inline: true}), title: `Preview of ${file.name}`});
}

async function player(file, options) {
  const [kind] = file.content_type.split("/");
  if (!["video", "audio"].includes(kind)) return emptyState(NO_PREVIEW);
  const onerror = event => event.target.replaceWith(emptyState("The browser cannot play this file. Download it instead."));
  return el(kind, {class: "preview", src: await temporaryUrl(file.name, options), controls: true, preload: "metadata", "aria-label": `Preview of ${file.name}`, onerror});
}

async function firstBytes(url) {
  const reader = (await open(url)).body.getReader(), parts = [];
  for (let size = 0, part; size < TEXT_MAX_BYTES && !(part = await reader.read()).done; size += part.value.length) parts.push(part.value);
  await reader.cancel();
  return new Uint8Array(await new Blob(parts).slice(0, TEXT_MAX_BYTES).arrayBuffer());
}

// Return the text in UTF-16 with a byte order mark, UTF-8 or Windows-1252, or null for binary data.
function textOf(data) {
  const marked = {"255,254": "utf-16le", "254,255": "utf-16be"}[data.slice(0, 2).join()];
  if (marked) return new TextDecoder(marked).decode(data);
  if (data.includes(0)) return null;
  try {
    // With `stream`, a character that the size limit has cut in two is not an error.
    return new TextDecoder("utf-8", {fatal: true}).decode(data, {stream: data.length === TEXT_MAX_BYTES});
  } catch {
    return new TextDecoder("windows-1252").decode(data);
  }
}
