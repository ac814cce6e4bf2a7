// The console's addresses, such as #/files?path=/shop/, and the parts of file names.

// Parameters that are null or empty are left out.
export function hrefOf(page, parameters = {}) {
  const query = String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => (value ?? "") !== "")));
  return `#/${page}${query && "?"}${query.replaceAll("%2F", "/")}`;
}

export function currentRoute() {
  const [, page = "", query = ""] = location.hash.match(/^#\/([^?]*)\??(.*)$/) ?? [];
  return {page, parameters: Object.fromEntries(new URLSearchParams(query))};
}

// Show the current page again, with fresh data.
export const refresh = () => dispatchEvent(new Event("dws-refresh"));

export function navigate(href) {
  history.pushState(null, "", href);
  refresh();
}

export const isFolder = name => name.endsWith("/");
export const isPasswordFile = name => /\/(_headers|netlify\.toml)$/.test(name);
export const parentOf = name => name.slice(0, name.lastIndexOf("/", name.length - 2) + 1);
export const baseName = name => name.slice(parentOf(name).length).replace(/\/$/, "");

// Return a name with a symbol, such as ␍, for each control character, which a browser would hide or drop.
export const visible = name => name.replace(/[\0-\x1f]/g, letter => String.fromCharCode(0x2400 + letter.charCodeAt(0)));

// A browser would resolve "." and ".." in a URL, so the server could not report them.
export const isValidPath = path => path.split("/").every(part => !["", ".", ".."].includes(part));
