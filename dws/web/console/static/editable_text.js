// Converts a file to the text of a <textarea> and back. A <textarea> turns every line end into "\n".

const BOM = "\ufeff";

// Return {text, encode}, or null if the bytes are not UTF-8 text. `encode(text)` gives the original bytes again.
export function editableText(data) {
  let original;
  try {
    original = new TextDecoder("utf-8", {fatal: true, ignoreBOM: true}).decode(data);
  } catch {
    return null;
  }
  if (original.includes("\0")) return null;
  const mark = original.startsWith(BOM) ? BOM : "";
  const lines = original.slice(mark.length).split(/\r\n|\r|\n/), ends = original.match(/\r\n|\r|\n/g) ?? [];
  return {text: lines.join("\n"), encode: text => new TextEncoder().encode(mark + withLineEnds(text.split("\n"), lines, ends))};
}

// Each unchanged line keeps its end, and any other line gets the file's most common one.
function withLineEnds(edited, lines, ends) {
  const count = end => ends.filter(each => each === end).length;
  const [usual] = ["\n", "\r\n", "\r"].sort((one, other) => count(other) - count(one));
  const endsByLine = new Map(lines.map(line => [line, []]));
  for (let index = ends.length; index--;) endsByLine.get(lines[index]).push(ends[index]);
  return edited.slice(0, -1).map(line => line + (endsByLine.get(line)?.pop() ?? usual)).join("") + edited.at(-1);
}
