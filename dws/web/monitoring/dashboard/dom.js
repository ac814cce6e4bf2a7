// Creates elements. Names of pages, servers and apps are untrusted, so they are inserted only as text.

export const $ = id => document.getElementById(id);
const SVG = "http://www.w3.org/2000/svg";
export const make = (tag, set = {}, ...inside) => {
  const node = document.createElement(tag);
  for (const [key, value] of Object.entries(set)) {
    if (key === "text") node.textContent = value;
    else if (value !== undefined && value !== null && value !== false) node.setAttribute(key, value);
  }
  node.append(...inside);
  return node;
};
export const draw = (tag, set = {}, text = "") => {
  const node = document.createElementNS(SVG, tag);
  for (const [key, value] of Object.entries(set)) node.setAttribute(key, value);
  if (text) node.textContent = text;
  return node;
};
export const known = value => value !== null && value !== undefined;
export const write = (node, text) => { if (node.textContent !== text) node.textContent = text; };
