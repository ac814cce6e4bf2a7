// Receives the stream of updates, reconnects when it ends, and says so when the data is outdated.

import {SPAN_S} from "./chart.js";
import {$, known, write} from "./dom.js";
import {count, span} from "./format.js";
import {SOURCE, say, showFeed} from "./panels.js";

const LOST_AFTER_MS = 3500;
// A stream to a host that has lost its power or its network stays open without an error.
const RECONNECT_AFTER_MS = 10_000;

let points = [], fields = [], seen = null, feed = null, heardAt = 0, dataAt = 0, source = null, again = null, wait = 1000;
let openEvents = null, onFeed = null, startedAt = 0, connectedAt = 0, hiddenTimer = null;

const remember = list => {
  const point = {};
  fields.forEach((name, index) => { point[name] = list[index]; });
  if (points.length && point.t <= points[points.length - 1].t) {
    if (point.t === points[points.length - 1].t) return;
    points = [];
  }
  points.push(point);
  while (points.length > SPAN_S) points.shift();
};
const showConnection = () => {
  const now = performance.now();
  const cut = now - heardAt > LOST_AFTER_MS;
  const dead = !cut && feed && feed.error;
  const age = dataAt ? Math.floor((now - dataAt) / 1000) : null;
  const live = $("live");
  if (source && now - Math.max(heardAt, connectedAt) > RECONNECT_AFTER_MS) connect();
  if (heardAt < startedAt && now - startedAt < LOST_AFTER_MS) return;
  const stuck = !cut && !dead && feed && feed.cluster && feed.cluster.log;
  $("lost").hidden = !cut && !dead && !stuck;
  $("dashboard").classList.toggle("stale", (cut || !!dead) && age !== null);
  if (cut || dead) {
    write(live, cut ? "reconnecting" : "no data");
    live.className = "pill live bad";
    const who = cut ? `the ${SOURCE}` : "the balancer";
    write($("lost-what"), `Disconnected from ${who}. ` + (age === null ? "No data received yet." : `The data shown is ${span(age)} old.`));
    write($("lost-why"), cut ? "Retrying every few seconds. This page will resume automatically." : `${feed.error}. The ${SOURCE} retries every second.`);
    say(`Disconnected from ${who}`);
    document.title = "Disconnected · dws cluster";
  } else {
    write(live, stuck ? "no leader" : "live");
    live.className = "pill live " + (stuck ? "bad" : "good");
    if (stuck) {
      write($("lost-what"), "No balancer is the leader, so lookups and uploads are waiting.");
      write($("lost-why"), `${stuck[0].toUpperCase()}${stuck.slice(1)}. They resume automatically when etcd recovers.`);
      say("No balancer is the leader");
    }
    document.title = stuck ? "No leader · dws cluster" : feed && feed.cluster ? `${count(feed.now.served)}/s · dws cluster` : "dws cluster";
  }
  write($("foot"), age === null ? "" : `Last updated ${age < 2 ? "just now" : span(age) + " ago"}`);
};
const take = next => {
  feed = next;
  heardAt = performance.now();
  if (known(feed.age)) dataAt = heardAt - feed.age * 1000;
  wait = 1000;
  if (feed.point) { remember(feed.point); seen = feed.point[0]; }
  if (document.hidden) return;
  show();
};
const show = () => {
  if (!feed) return;
  showFeed(feed, points);
  onFeed(feed);
  showConnection();
};
const disconnect = () => {
  clearTimeout(again);
  source?.close();
  source = null;
};
const connect = () => {
  disconnect();
  connectedAt = performance.now();
  source = openEvents(seen === null ? "" : "?since=" + seen);
  source.addEventListener("history", event => {
    const history = JSON.parse(event.data);
    fields = history.fields;
    // A gateway on another host has a different monotonic clock, so discard the history.
    if (seen !== null && history.clock_s + history.poll_s < seen) points = [];
    history.points.forEach(remember);
    take(history.feed);
  });
  source.addEventListener("feed", event => take(JSON.parse(event.data)));
  source.addEventListener("again", connect);
  source.onerror = () => {
    disconnect();
    again = setTimeout(connect, wait);
    wait = Math.min(5000, wait * 1.6);
  };
};
// A hidden tab does not render, and closes its event stream after a minute.
const onVisibilityChange = () => {
  clearTimeout(hiddenTimer);
  if (document.hidden) hiddenTimer = setTimeout(disconnect, 60000);
  else { if (!source) connect(); show(); }
};

// Start the live updates, and return a function that stops them. `open` takes a query and returns an EventSource.
// `listener` gets each update that is shown.
export const startDashboard = (open, listener = () => {}) => {
  openEvents = open;
  onFeed = listener;
  startedAt = performance.now();
  const ticker = setInterval(showConnection, 1000);
  document.addEventListener("visibilitychange", onVisibilityChange);
  connect();
  return () => {
    clearInterval(ticker);
    clearTimeout(hiddenTimer);
    document.removeEventListener("visibilitychange", onVisibilityChange);
    disconnect();
    // The panels keep their data, which will be old when they are shown again.
    $("lost").hidden = true;
    $("dashboard").classList.add("stale");
    write($("live"), "connecting");
    $("live").className = "pill live";
  };
};
