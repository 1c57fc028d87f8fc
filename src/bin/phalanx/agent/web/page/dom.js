// Writes to the document. Data from peers is untrusted, and is only ever inserted as text.
// Rows are updated in place, which preserves scroll position, selection and focus.

export const byId = (id) => document.getElementById(id);

/** Replaces bidirectional controls, with which a name could reverse the text that follows it. */
export const clean = (text) => text.replace(/\p{Bidi_Control}/gu, "\ufffd");

export function element(name, text, className) {
  const made = document.createElement(name);
  if (text !== undefined) made.textContent = clean(text);
  if (className) made.className = className;
  return made;
}

export function setText(of, text) {
  if (of.textContent !== clean(text)) of.textContent = clean(text);
}

/** Updates a table body. `key` identifies an item's row, and `cells` returns [text, class, note, expanded] per cell.
 * A cell that draws itself is a function instead. The last cell spans the remaining columns. */
export function fill(body, items, key, cells) {
  const rows = new Map([...body.children].map((row) => [row.dataset.key, row]));
  const [names, focused] = [new Set(items.map(key)), document.activeElement];
  for (const [name, row] of rows) if (!names.has(name)) row.remove();
  let before = null;
  for (const item of items) {
    const name = key(item);
    let row = rows.get(name);
    const wanted = cells(item);
    if (!row) {
      row = element("tr");
      row.dataset.key = name;
      wanted.forEach((_, index) => {
        const isHead = index === 0 && wanted.length > 1;
        const cell = row.appendChild(element(isHead ? "th" : "td"));
        if (isHead) cell.scope = "row";
        if (index === wanted.length - 1) cell.colSpan = body.parentNode.tHead.rows[0].cells.length - index;
      });
    }
    wanted.forEach((content, index) => {
      const cell = row.children[index];
      if (typeof content === "function") return content(cell);
      const [text, className, more, isOpen] = content;
      if (cell.className !== (className ?? "")) cell.className = className ?? "";
      if (cell.dataset.text !== text || (cell.dataset.more ?? "") !== (more ?? "")) {
        cell.dataset.text = text;
        cell.dataset.more = more ?? "";
        // A button makes the row expandable by keyboard.
        if (isOpen === undefined) cell.textContent = clean(text);
        else cell.replaceChildren(element("button", text, "opens"));
        if (more) cell.append(element("span", more, "more"));
      }
      if (isOpen !== undefined) cell.firstChild.ariaExpanded = isOpen;
    });
    const next = before ? before.nextSibling : body.firstChild;
    if (next !== row) body.insertBefore(row, next);
    before = row;
  }
  if (focused !== document.activeElement && body.contains(focused)) focused.focus({ preventScroll: true }); // its row has moved
}

/** Fills a table with rows of several kinds. Keys are lists, since a name can be any text. */
export const fillRows = (body, rows) => fill(body, rows, (row) => JSON.stringify(row.key), (row) => row.cells);

/** The key of the expandable row that was clicked. Selecting text is not a click. */
export function clicked(target) {
  const row = target.closest("tr");
  if (target.matches("button") || (row?.querySelector("button") && getSelection().isCollapsed)) return row.dataset.key;
}
