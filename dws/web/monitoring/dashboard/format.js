// Formats numbers, sizes and durations.

import {known} from "./dom.js";

const digits = new Map();
const fixed = (value, places) => {
  if (!digits.has(places)) digits.set(places, new Intl.NumberFormat("en", {maximumFractionDigits: places}));
  return digits.get(places).format(value);
};
const places = value => value >= 100 || value === 0 ? 0 : value >= 10 ? 1 : 2;
export const count = value => {
  if (!known(value)) return "–";
  if (value >= 1e9) return fixed(value / 1e9, 2) + " bn";
  if (value >= 1e6) return fixed(value / 1e6, 2) + " m";
  if (value >= 1e5) return fixed(value / 1e3, 0) + " k";
  return fixed(value, Number.isInteger(value) ? 0 : value >= 10 ? 0 : 1);
};
export const bytes = value => {
  if (!known(value)) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  while (value >= 1024 && unit < 5) { value /= 1024; unit++; }
  return fixed(value, unit ? places(value) : 0) + " " + units[unit];
};
export const time = seconds => {
  if (!known(seconds)) return "–";
  if (seconds === 0) return "0";
  if (seconds < 1e-3) return fixed(seconds * 1e6, 0) + " µs";
  if (seconds < 1) return fixed(seconds * 1e3, places(seconds * 1e3)) + " ms";
  return fixed(seconds, places(seconds)) + " s";
};
export const span = seconds => {
  if (seconds < 60) return Math.floor(seconds) + " s";
  if (seconds < 3600) return Math.floor(seconds / 60) + " min";
  if (seconds < 172800) return fixed(seconds / 3600, 1) + " h";
  return Math.floor(seconds / 86400) + " days";
};
export const percent = share => known(share) ? fixed(share * 100, share < .1 && share > 0 ? 1 : 0) + " %" : "–";
export const many = (number, one, more) => `${count(number)} ${number === 1 ? one : more}`;
