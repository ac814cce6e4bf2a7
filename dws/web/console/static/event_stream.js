// The part of EventSource that the dashboard uses, built on fetch. EventSource cannot send an Authorization header.

import {open} from "./api.js";

export class EventStream extends EventTarget {
  #abort = new AbortController();
  onerror = () => {};

  constructor(url) {
    super();
    // The dashboard reconnects and reports the outage, whatever ended the stream.
    const ended = () => this.#abort.signal.aborted || this.onerror();
    this.#read(url).then(ended, ended);
  }

  close() {
    this.#abort.abort();
  }

  async #read(url) {
    const response = await open(url, {signal: this.#abort.signal});
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let unread = "";
    for (let part = await reader.read(); !part.done; part = await reader.read()) {
      const events = (unread + part.value).split("\n\n");
      unread = events.pop();
      for (const event of events) {
        const field = name => event.split("\n").find(line => line.startsWith(`${name}: `))?.slice(name.length + 2);
        if (field("event")) this.dispatchEvent(new MessageEvent(field("event"), {data: field("data")}));
      }
    }
  }
}
