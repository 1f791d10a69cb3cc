// Formats numbers, and builds and updates elements. Users' text becomes text nodes, never markup.
export const $ = (id) => document.getElementById(id);
export const number = (n, digits = 0) => n?.toLocaleString("en", { maximumFractionDigits: digits }) ?? "–";
export const rate = (n) => number(n, n < 10 ? 1 : 0);
export const counted = (n, noun, plural = `${noun}s`) => `${number(n)} ${n === 1 ? noun : plural}`;
export const moment = (seconds) => new Date(1000 * seconds).toLocaleString();
export const duration = (s) => (s == null ? "–" : s < 1 ? `${rate(s * 1000)} ms` : s < 120 ? `${rate(s)} s` : s < 7200 ? `${number(s / 60)} min` : `${number(s / 3600)} h`);
export function bytes(n) {
  const power = Math.min(Math.floor(Math.log2(Math.max(n, 1)) / 10), 4);
  return n == null ? "–" : `${rate(n / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function element(name, attributes, ...children) {
  const isSvg = ["svg", "path", "line", "circle"].includes(name);
  const node = isSvg ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, value);
  node.append(...children.flat(Infinity).filter(Boolean));
  return node;
}
export const span = (kind, text) => element("span", { class: kind }, text);
export const small = (text) => element("small", {}, text);
export const note = (...text) => element("p", { class: "note" }, text);
export const link = (text, fields, key = text) => element("a", { href: `#${new URLSearchParams(fields)}`, "data-key": key }, text);
export const others = (count, listed) => count > listed.length && small(`and ${number(count - listed.length)} more`);
export const flagged = (n, kind) => (n ? span(`tag ${kind}`, number(n)) : number(n));
export const processOf = (it) => (it.host == null ? it.id : `${it.host}, process ${it.pid}`);
export const command = (text, label = "") => element("div", { class: "command" }, label && span("note", label), element("code", {}, text),
  element("button", { type: "button", "aria-label": `Copy the command ${label}`.trim() }, "Copy"));

document.addEventListener("click", async ({ target }) => {
  if (!target.matches(".command button")) return;
  const code = target.previousElementSibling;
  try {
    await navigator.clipboard.writeText(code.textContent);
    target.textContent = "Copied";
  } catch {
    getSelection().selectAllChildren(code);
    target.textContent = "Selected";
  }
});

// The columns whose indexes are in `numbers` are aligned to the right. `empty` stands for a table without rows.
export function table({ rows, more }, titles, numbers, empty, cells) {
  if (!rows.length) return [note(empty)];
  const row = (name, key, values) => element("tr", { "data-key": key }, values.map((it, n) =>
    element(name, { class: numbers.includes(n) ? "number" : "", "data-title": titles[n] }, it)));
  const body = rows.map((it) => row("td", JSON.stringify([it.id ?? it.name, it.kind]), cells(it)));
  return [element("table", {}, row("th", "", titles), body), more && note("There are more: filter by name.")];
}

// Makes the children of `parent` equal to `nodes`. Elements stay if they can, and keep the focus and the selection.
// An element with `data-key` is matched only with one that has the same key, so the focus follows its row.
export function patch(parent, nodes) {
  const focused = document.activeElement;
  patchChildren(parent, nodes.flat(Infinity).filter(Boolean));
  // Moving an element takes its focus.
  if (focused !== document.activeElement && focused.isConnected) focused.focus({ preventScroll: true });
}

function patchChildren(parent, nodes) {
  const identity = (node) => `${node.nodeName} ${node.dataset?.key}`;
  const unmatched = Map.groupBy(parent.childNodes, identity);
  const children = nodes.map((node) => patchNode(unmatched.get(identity(node))?.shift(), node));
  for (const node of [...unmatched.values()].flat()) node.remove();
  children.forEach((node, n) => parent.childNodes[n] === node || parent.insertBefore(node, parent.childNodes[n] ?? null));
}

function patchNode(present, wanted) {
  if (!present || present.isEqualNode(wanted)) return present ?? wanted;
  if (present.nodeType === Node.TEXT_NODE) return Object.assign(present, { data: wanted.data });
  for (const name of present.getAttributeNames()) if (name !== "open" && !wanted.hasAttribute(name)) present.removeAttribute(name);
  for (const { name, value } of wanted.attributes) if (present.getAttribute(name) !== value) present.setAttribute(name, value);
  patchChildren(present, [...wanted.childNodes]);
  return present;
}
