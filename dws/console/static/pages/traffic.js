// A bar chart of a site's requests during the last day.

import {get} from "../api.js";
import {dws} from "../commands.js";
import {bytes, count, many} from "../dashboard/format.js";
import {NUMBER, emptyState, loader, table} from "../lists.js";
import {card, command, el, note} from "../ui.js";
import {date, period} from "../wording.js";

// A console that has just started has fewer intervals than this, and the chart is padded on the left.
const BARS_MIN = 24;
const FEW_BARS = 72;

export const trafficCard = site => card("Traffic", null, loader(() => get("site-traffic", {site}), chart), command(dws("sites", site)));

function chart({interval_s: intervalS, intervals}) {
  const sum = key => intervals.reduce((total, each) => total + each[key], 0);
  const since = date(intervals[0].at), peak = Math.max(...intervals.map(each => each.requests));
  if (!peak) return emptyState(`No requests were counted since ${since}.`);
  const summary = `${many(sum("requests"), "request", "requests")} and ${bytes(sum("sent_bytes"))} since ${since}. `
    + `Each bar is ${period(intervalS)}; the highest has ${many(peak, "request", "requests")}.`;
  const padding = Math.max(0, BARS_MIN - intervals.length);
  const bars = intervals.map(({at, requests}) => {
    const bar = el("i", {title: `${date(at)}: ${count(requests)}`});
    bar.style.height = `${requests && Math.max(1, 100 * requests / peak)}%`;
    return bar;
  });
  const rows = intervals.filter(each => each.requests).reverse().map(each => [date(each.at), count(each.requests), bytes(each.sent_bytes)]);
  return [
    note(summary),
    el("div", {class: `bars ${intervals.length < FEW_BARS ? "few" : ""}`, role: "img", "aria-label": summary}, Array.from({length: padding}, () => el("i")), bars),
    el("div", {class: "axis"}, el("span", {}, date(intervals[0].at - padding * intervalS)), el("span", {}, "now")),
    el("details", {}, el("summary", {}, "Show as table"), table(["From", ["Requests", NUMBER], ["Sent", NUMBER]], rows)),
  ];
}
