// Builds elements. Strings become text nodes: nothing from a tape is ever parsed as markup.

export const byId = (id) => document.getElementById(id);

function build(element, attributes = {}, ...children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat());
  return element;
}

export const html = (tag, ...rest) => build(document.createElement(tag), ...rest);
export const svg = (tag, ...rest) =>
  build(document.createElementNS("http://www.w3.org/2000/svg", tag), ...rest);

/** Leaves equal text alone: that keeps a selection, and a screen reader quiet. */
export function setText(id, text) {
  if (byId(id).textContent !== text) byId(id).textContent = text;
}

/** Leaves equal content alone, and with it the keyboard focus. */
export function fill(parent, children) {
  const old = parent.children;
  const isSame =
    old.length === children.length && children.every((each, at) => each.isEqualNode(old[at]));
  if (!isSame) parent.replaceChildren(...children);
}

/** A row is a list of cells, or a string: a remark on the row above. */
export function table(name, headings, rows) {
  const row = (cells) =>
    Array.isArray(cells)
      ? html(
          "tr",
          {},
          html("th", { scope: "row" }, cells[0]),
          cells.slice(1).map((cell) => html("td", {}, cell)),
        )
      : html("tr", { class: "remark" }, html("td", { colspan: headings.length }, cells));
  return html(
    "table",
    { "aria-label": name },
    html(
      "thead",
      {},
      html(
        "tr",
        {},
        headings.map((text) => html("th", { scope: "col" }, text)),
      ),
    ),
    html("tbody", {}, rows.filter(Boolean).map(row)),
  );
}

const SHAPES = {
  box: "m-4.5 -4.5h9v9h-9z",
  line: "m-5 0h10",
  notice: "m-2.5 0a2.5 2.5 0 1 0 5 0a2.5 2.5 0 1 0 -5 0",
  joined: "m-3 -4.5l7 4.5l-7 4.5z",
  left: "m-3 -3h6v6h-6z",
  lost: "m0 -2l3 -3l2 2l-3 3l3 3l-2 2l-3 -3l-3 3l-2 -2l3 -3l-3 -3l2 -2z",
  refused: "m0 -5l5 5l-5 5l-5 -5z",
  change: "m-5 -4h10l-5 8z",
  fault: "m2 -7l-7 8h4l-1 6l7 -8h-4z",
};

export const shape = (kind, x, y) => `M${x} ${y}${SHAPES[kind]}`;
export const path = (style, parts) => svg("path", { class: style, d: parts.join("") });
export const icon = (kind, style) =>
  svg("svg", { viewBox: "0 0 10 10", "aria-hidden": true }, path(style, [shape(kind, 5, 5)]));
export const legend = (entries) =>
  entries.map(([text, style, kind = "box"]) => html("span", {}, icon(kind, style), text));
export const markColour = (mark) => (mark.is_alarm ? "red" : "ink");
