// A bar chart of a site's requests during the last month or the last day.

import {get} from "../api.js";
import {dws} from "../commands.js";
import {bytes, count, many} from "../dashboard/format.js";
import {NUMBER, emptyState, loader, table} from "../lists.js";
import {card, command, el, fill, note, select, warnings} from "../ui.js";
import {date, period} from "../wording.js";

const UTC_DAY = new Intl.DateTimeFormat("en-GB", {dateStyle: "medium", timeZone: "UTC"});
// A chart starts at the first request, unless it would have fewer bars than this.
const BARS_MIN = 31;
const FEW_BARS = 72;

export function trafficCard(site) {
  const range = select("traffic", [["days", "By day"], ["intervals", "Last 24 hours"]]), content = el("div");
  range.ariaLabel = "Period of the traffic chart";
  const loaded = loader(() => get("site-traffic", {site}), traffic => {
    const show = () => fill(content, range.value === "days"
      ? chart(traffic.days, "one day (UTC)", at => UTC_DAY.format(at * 1000))
      : chart(traffic.intervals, period(traffic.interval_s), date));
    // On its first day, a site would have only one daily bar.
    range.value = traffic.days.slice(0, -1).some(day => day.requests) ? "days" : "intervals";
    range.onchange = show;
    return [warnings(traffic.warnings), show()];
  });
  return card("Traffic", range, loaded, command(dws("sites", site)));
}

function chart(periods, length, label) {
  const first = periods.findIndex(each => each.requests);
  if (first < 0) return emptyState(`No requests were counted since ${label(periods[0].at)}.`);
  const shown = periods.slice(Math.min(first, periods.length - BARS_MIN));
  const sum = key => shown.reduce((total, each) => total + each[key], 0), peak = Math.max(...shown.map(each => each.requests));
  const summary = `${many(sum("requests"), "request", "requests")} and ${bytes(sum("sent_bytes"))} since ${label(shown[0].at)}. `
    + `Each bar is ${length}; the highest has ${many(peak, "request", "requests")}.`;
  const bars = shown.map(({at, requests}) => {
    const bar = el("i", {title: `${label(at)}: ${count(requests)}`});
    bar.style.height = `${requests && Math.max(1, 100 * requests / peak)}%`;
    return bar;
  });
  const rows = shown.filter(each => each.requests).reverse().map(each => [label(each.at), count(each.requests), bytes(each.sent_bytes)]);
  return [
    note(summary),
    el("div", {class: `bars ${shown.length < FEW_BARS ? "few" : ""}`, role: "img", "aria-label": summary}, bars),
    el("div", {class: "axis"}, el("span", {}, label(shown[0].at)), el("span", {}, "now")),
    el("details", {}, el("summary", {}, "Show as table"), table(["From", ["Requests", NUMBER], ["Sent", NUMBER]], rows)),
  ];
}
