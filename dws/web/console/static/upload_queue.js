// Uploads files a few at a time, each in its own request, so that each can fail and be retried by itself.

import {ApiError, describeFile, fileUrl, get, open, post, upload, withRetries} from "./api.js";
import {isPasswordFile, parentOf} from "./routing.js";

const AT_ONCE = 4;
// Before a larger file is sent, the console is asked whether it already exists.
const CHECK_FIRST_BYTES = 1 << 20;
const COMPARE_MAX_S = 3600;

// An item's state is "waiting", "sending", "done", "failed", "exists" or "skipped".
export class UploadQueue {
  items = [];
  #waiting = [];
  #sending = new Set();
  #passwordFiles = [];
  #onChange;

  constructor(onChange) {
    this.#onChange = onChange;
  }

  get isBusy() {
    return this.#sending.size > 0;
  }

  // `folder` is the API's description of the target folder. `accepted` has the options that the user has given for all files.
  add(folder, picked, {allow_secret = [], ...accepted} = {}) {
    const items = picked.map(({path, file}) => ({name: folder.path + path, file, folder, replaces: false, sentBytes: 0}));
    for (const item of items) item.consent = {...accepted, ...allow_secret.includes(item.name) && {allow_secret: item.name}};
    this.items = this.items.concat(items);
    this.#passwordFiles = this.items.filter(setsPasswords);
    this.send(items);
  }

  send(items, {replaces = false} = {}) {
    for (const item of items) Object.assign(item, {state: "waiting", error: "", sentBytes: 0, replaces: replaces || item.replaces});
    const waiting = this.#waiting.concat(items);
    this.#waiting = [...waiting.filter(setsPasswords), ...waiting.filter(item => !setsPasswords(item))];
    this.#startNext();
  }

  // Send an item again, and accept the hazards for which it was refused.
  accept(item) {
    for (const {option} of item.hazards) item.consent = {...item.consent, [option]: option === "allow_secret" ? item.name : true};
    this.send([item]);
  }

  skip(items) {
    for (const item of items) {
      item.state = "skipped";
      item.abort?.abort();
    }
    this.#waiting = this.#waiting.filter(item => item.state === "waiting");
    this.#startNext();
  }

  clear() {
    this.items = this.#passwordFiles = [];
    this.#onChange();
  }

  // A `_headers` or `netlify.toml` can set a password for its folder, so the other files there wait until it is stored or skipped.
  #isHeldBack(item) {
    return !setsPasswords(item) && this.#passwordFiles.some(headers =>
      !["done", "skipped"].includes(headers.state) && item.name.startsWith(parentOf(headers.name)));
  }

  #startNext() {
    while (this.#sending.size < AT_ONCE) {
      const index = this.#waiting.findIndex(item => !this.#isHeldBack(item));
      if (index < 0) break;
      this.#run(...this.#waiting.splice(index, 1));
    }
    this.#onChange();
  }

  async #run(item) {
    this.#sending.add(Object.assign(item, {state: "sending", abort: new AbortController()}));
    try {
      await withRetries(() => this.#putUnlessStored(item), item.abort.signal, () => isReadable(item.file));
      item.state = "done";
    } catch (error) {
      if (item.state === "sending") Object.assign(item, {state: error.status === 412 ? "exists" : "failed", error: error.message, hazards: error.hazards});
    }
    this.#sending.delete(item);
    this.#startNext();
  }

  // If a response is lost, the next attempt finds its own file. A browser may repeat a request without saying so.
  async #putUnlessStored(item) {
    try {
      await this.#put(item);
    } catch (error) {
      if (error.status !== 412) throw error;
      if (item.wasSent && await isStored(item)) return;
      // Replace applies only to the version that is reported now.
      const {folder, versions} = await get("versions", {name: item.name});
      item.clash = {folder, seen: {file: "", ...versions[0]?.seen, ...folder.seen}};
      throw error;
    }
  }

  async #put(item) {
    if (!item.replaces && item.file.size > CHECK_FIRST_BYTES && await describeFile(item.name)) throw new ApiError(412, "it exists");
    item.wasSent = true;
    // A slice has no content type, so the cluster chooses it as `dws put` does, and not this computer.
    const query = new URLSearchParams({allow_unseen: false, ...item.consent});
    await upload("PUT", `${fileUrl(item.name)}?${query}`, item.file.slice(), {
      headers: item.replaces ? {} : {"if-none-match": "*"},
      seen: item.replaces && item.clash.seen,
      signal: item.abort.signal,
      onProgress: sentBytes => {
        item.sentBytes = sentBytes;
        this.#onChange();
      },
    });
  }
}

// Return true if the stored file has exactly the content of an item.
async function isStored({name, file, abort: {signal}}) {
  const stored = await describeFile(name);
  if (stored?.size_bytes !== file.size) return false;
  const {url} = await post("links", {name, version: stored.version, valid_s: COMPARE_MAX_S, listed: false});
  const reader = (await open(url, {signal})).body.getReader();
  for (let offset = 0; offset < file.size;) {
    const {value: theirs} = await reader.read();
    const own = theirs && new Uint8Array(await file.slice(offset, offset += theirs.length).arrayBuffer());
    if (!own?.every((byte, index) => byte === theirs[index])) return reader.cancel().then(() => false);
  }
  return true;
}

const setsPasswords = item => isPasswordFile(item.name);
// A browser reports a file that was changed or removed in the same way as a lost connection.
const isReadable = file => file.slice(0, 1).arrayBuffer().then(() => true, () => false);
