// Selecting rows of a list with checkboxes. Shift selects a range, the arrow keys move, Ctrl+A selects all and Escape none.

import {el} from "./ui.js";

export class Selection {
  #boxes = [];
  #items = [];
  #anchor = null;
  #chosen;
  #onChange;
  // The checkbox for all rows that are shown.
  all = el("input", {type: "checkbox", "aria-label": "Select all", onclick: () => this.#setAll(this.all.checked)});

  // `chosen` is the set of selected names. Whoever keeps it can build the list again with the same selection.
  constructor(chosen, onChange) {
    this.#chosen = chosen;
    this.#onChange = onChange;
  }

  get items() {
    return this.#items.filter((_, index) => this.#boxes[index].checked);
  }

  // Return the checkbox of the next row. Call `update` after adding rows.
  add(item, label) {
    const index = this.#items.push(item) - 1;
    const box = el("input", {type: "checkbox", checked: this.#chosen.has(item.name), "aria-label": `Select ${label}`, onclick: event => {
      this.#setRange(event.shiftKey ? this.#anchor ?? index : index, index, box.checked);
      this.#anchor = index;
    }});
    this.#boxes.push(box);
    return box;
  }

  update() {
    const {items} = this;
    this.#items.forEach(({name}, index) => this.#boxes[index].checked ? this.#chosen.add(name) : this.#chosen.delete(name));
    this.all.checked = items.length > 0 && items.length === this.#items.length;
    this.all.indeterminate = items.length > 0 && !this.all.checked;
    this.#onChange(items);
  }

  onKey(event) {
    const index = this.#boxes.indexOf(event.target), next = index + {ArrowDown: 1, ArrowUp: -1}[event.key];
    if (event.key === "Escape") this.#setAll(false);
    else if (event.key === "a" && (event.ctrlKey || event.metaKey)) this.#setAll(true);
    else if ((index >= 0 || event.target === this.all) && this.#boxes[next]) {
      this.#boxes[next].focus();
      if (event.shiftKey) this.#setRange(Math.max(index, 0), next, true);
    } else return;
    event.preventDefault();
  }

  #setAll(isChecked) {
    this.#setRange(0, this.#boxes.length, isChecked);
  }

  #setRange(from, to, isChecked) {
    for (const box of this.#boxes.slice(Math.min(from, to), Math.max(from, to) + 1)) box.checked = isChecked;
    this.update();
  }
}
