// A line chart of the last five minutes, which can also be read by keyboard and as a table.

import {$, draw, known, make, write} from "./dom.js";

export const SPAN_S = 300;

export class Chart {
  constructor(id, title, unit, series, format, floor, nothing) {
    Object.assign(this, {id, title, unit, series, format, floor, points: [], at: null});
    this.values = series.map(() => make("b", {text: "–"}));
    const legend = make("ul", {class: "legend"}, ...series.map((each, index) => {
      const key = draw("svg", {viewBox: "0 0 18 8", "aria-hidden": "true"});
      key.append(draw("path", {d: "M1 4h16", class: "s" + index}));
      return make("li", {}, key, each.label, this.values[index]);
    }));
    this.svg = draw("svg", {role: "img", "aria-label": title});
    this.none = make("p", {class: "none", text: nothing});
    this.plot = make("div", {class: "plot", tabindex: "0", role: "group",
      "aria-label": `${title}: chart. Use the left and right arrow keys to read its values.`}, this.svg, this.none);
    this.read = make("p", {class: "at", role: "status", "aria-live": "polite"});
    this.rows = make("tbody");
    const table = make("table", {}, make("caption", {class: "unseen", text: `${title}, one row per 30 seconds`}),
      make("thead", {}, make("tr", {}, make("th", {scope: "col", text: "When"}),
        ...series.map(each => make("th", {scope: "col", class: "n", text: each.label})))), this.rows);
    this.details = make("details", {}, make("summary", {text: "Show as table"}), table);
    this.details.addEventListener("toggle", () => this.tabulate());
    $(id).append(make("div", {class: "head"}, make("h2", {id: id + "-title", text: title}), legend),
      this.plot, this.read, this.details);
    this.plot.addEventListener("pointermove", event => this.point(event));
    this.plot.addEventListener("pointerleave", () => this.leave());
    this.plot.addEventListener("blur", () => this.leave());
    this.plot.addEventListener("keydown", event => this.key(event));
    this.hint = "";
    new ResizeObserver(() => this.show()).observe(this.plot);
  }
  set(points) { this.points = points; this.show(); if (this.details.open) this.tabulate(); }
  leave() { this.at = null; this.show(); }
  point(event) {
    if (!this.points.length) return;
    const box = this.plot.getBoundingClientRect();
    const wanted = this.end - SPAN_S * (1 - (event.clientX - box.left - this.left) / this.width);
    let best = this.points[0];
    for (const each of this.points) if (Math.abs(each.t - wanted) < Math.abs(best.t - wanted)) best = each;
    this.at = best.t;
    this.show();
  }
  key(event) {
    const step = {ArrowLeft: -1, ArrowRight: 1, PageUp: -30, PageDown: 30, Home: -1e6, End: 1e6}[event.key];
    if (event.key === "Escape") return this.leave();
    if (!step || !this.points.length) return;
    event.preventDefault();
    const last = this.points.length - 1;
    const now = this.at === null ? last + (step < 0 ? 1 : 0) : this.points.findIndex(each => each.t >= this.at);
    this.at = this.points[Math.max(0, Math.min(last, (now < 0 ? 0 : now) + step))].t;
    this.show();
  }
  show() {
    const {points, series} = this;
    const W = this.plot.clientWidth, H = this.plot.clientHeight;
    if (!W) return;
    this.left = 52; const bottom = 22, top = 8;
    this.width = W - this.left - 6;
    const height = H - bottom - top;
    this.end = points.length ? points[points.length - 1].t : 0;
    const shown = points.filter(each => this.end - each.t <= SPAN_S);
    let most = 0, any = false;
    for (const each of shown) for (const {key} of series) {
      if (known(each[key])) { any = any || each[key] > 0; most = Math.max(most, each[key]); }
    }
    const {step, max} = scale(Math.max(most, this.floor), this.unit);
    const x = t => this.left + this.width * (1 - (this.end - t) / SPAN_S);
    const y = value => top + height * (1 - value / max);
    const parts = [];
    for (let value = 0; value <= max * 1.001; value += step) {
      parts.push(draw("line", {class: "gridline", x1: this.left, x2: W - 6, y1: y(value), y2: y(value)}));
      parts.push(draw("text", {x: this.left - 8, y: y(value) + 4, "text-anchor": "end"}, this.format(value)));
    }
    const marks = this.width > 380 ? [300, 240, 180, 120, 60, 0] : [300, 150, 0];
    for (const ago of marks) parts.push(draw("text", {x: x(this.end - ago), y: H - 4,
      "text-anchor": ago === 0 ? "end" : ago === 300 ? "start" : "middle"},
      ago === 0 ? "now" : ago % 60 ? "−2½ min" : `−${ago / 60} min`));
    series.forEach(({key}, index) => {
      let line = "", area = "", first = null, lastX = 0;
      const close = () => { if (first !== null) area += `L${lastX} ${y(0)}L${first} ${y(0)}Z`; first = null; };
      for (const each of shown) {
        if (!known(each[key])) { close(); continue; }
        const px = x(each.t).toFixed(1), py = y(each[key]).toFixed(1);
        // Each stretch starts with a short dash, so that a single point is visible.
        line += first === null ? `M${px} ${py}m-2 0h2` : `L${px} ${py}`;
        if (first === null) { area += `M${px} ${py}`; first = px; } else area += `L${px} ${py}`;
        lastX = px;
      }
      close();
      if (index === 0 && area) parts.push(draw("path", {class: "area", d: area}));
      if (line) parts.push(draw("path", {class: "s" + index, d: line}));
    });
    const at = this.at === null ? null : shown.find(each => each.t >= this.at);
    if (at) {
      parts.push(draw("line", {class: "cursor", x1: x(at.t), x2: x(at.t), y1: top, y2: top + height}));
      series.forEach(({key}, index) => {
        if (known(at[key])) parts.push(draw("circle", {class: "d" + index, cx: x(at.t), cy: y(at[key]), r: 4}));
      });
    }
    this.svg.setAttribute("viewBox", `0 0 ${W} ${H}`);
    this.svg.replaceChildren(...parts);
    this.none.hidden = any;
    const last = at || points[points.length - 1];
    series.forEach(({key}, index) => write(this.values[index], last ? this.format(last[key]) : "–"));
    write(this.read, at ? `${this.ago(at)}: ` + series.map(each => `${each.label} ${this.format(at[each.key])}`).join(", ") : "");
    if (points.length % 10 === 1 || !this.described) this.describe(shown);
  }
  ago(point) { const s = Math.round(this.end - point.t); return s === 0 ? "now" : `${s} s ago`; }
  describe(shown) {
    this.described = shown.length > 0;
    const parts = this.series.map(({key, label}) => {
      const values = shown.map(each => each[key]).filter(known);
      if (!values.length) return `${label}: no data`;
      return `${label}: now ${this.format(values[values.length - 1])}, peak ${this.format(Math.max(...values))}`;
    });
    this.svg.setAttribute("aria-label", `${this.title}, the last five minutes. ${parts.join("; ")}.`);
  }
  tabulate() {
    const rows = [];
    for (let ago = 0; ago < SPAN_S; ago += 30) {
      const point = [...this.points].reverse().find(each => this.end - each.t >= ago);
      if (!point || this.end - point.t > ago + 15) break;
      rows.push(make("tr", {}, make("td", {text: ago ? `${ago} s ago` : "now"}),
        ...this.series.map(({key}) => make("td", {class: "n", text: this.format(point[key])}))));
    }
    this.rows.replaceChildren(...rows);
  }
}
// Choose up to five grid lines at round values.
export const scale = (most, unit) => {
  const rough = most / 4;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = [1, 2, 2.5, 5, 10].map(each => each * power).find(each => each >= rough * .999);
  return {step, max: Math.ceil(most / step * .999) * step};
};
