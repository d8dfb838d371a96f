// DOM and formatting helpers. External strings always become text nodes, never markup.

const SVG = "http://www.w3.org/2000/svg";

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children); // strings become text nodes
  return element;
}

export const byId = (id) => document.getElementById(id);
export const html = (name, attributes = {}, ...children) => fill(document.createElement(name), attributes, children);
export const svg = (name, attributes = {}, ...children) => fill(document.createElementNS(SVG, name), attributes, children);

// columns: [title, row => text or element, "number" or "long" or ""]
export function table(columns, rows, none) {
  if (!rows.length) return html("p", { class: "none" }, none);
  const head = columns.map(([title, , kind]) => html("th", { class: kind ?? "", scope: "col" }, title));
  const body = rows.map((row) =>
    html("tr", {}, ...columns.map(([, show, kind]) => html("td", { class: kind ?? "" }, show(row)))));
  return html("table", {}, html("thead", {}, html("tr", {}, ...head)), html("tbody", {}, ...body));
}

function scaled(value, base, units) {
  let unit = 0;
  while (value >= base && unit < units.length - 1) [value, unit] = [value / base, unit + 1];
  return `${value >= 10 || unit === 0 ? Math.round(value) : value.toFixed(1)} ${units[unit]}`;
}

export const bytes = (value) => scaled(value, 1024, ["B", "KiB", "MiB", "GiB", "TiB", "PiB"]);
export const rate = (value) => scaled(value, 1000, ["B/s", "kB/s", "MB/s", "GB/s", "TB/s"]);
export const count = (value) => Math.round(value).toLocaleString("en");
export const percent = (part, whole) => (whole > 0 ? `${Math.floor((100 * part) / whole)} %` : "–");

const shortId = (id) => id.slice(0, 6);
let labels = new Map();

// Keeps the end of a long name, because the names in one node pool differ there.
export const elide = (name, letters) => (name.length > letters ? `…${name.slice(1 - letters)}` : name);

// Labels each node with its name, without the domain if the name is long. A short ID is added if several nodes have that name.
export function setNodeLabels(nodes) {
  const host = ({ name }) => (name.length <= 16 ? name : name.split(".")[0]);
  const uses = new Map();
  for (const node of nodes) uses.set(host(node), (uses.get(host(node)) ?? 0) + 1);
  labels = new Map(nodes.filter(host).map((node) => [node.node, uses.get(host(node)) > 1 ? `${host(node)} ${shortId(node.node)}` : host(node)]));
}

// Returns the label for a node ID: its name, or a short ID if the name is unknown.
export const nodeLabel = (id) => labels.get(id) ?? shortId(id);

export function time(ms) {
  if (ms == null) return "–";
  if (ms < 10) return `${ms.toFixed(1)} ms`;
  if (ms < 1000) return `${Math.round(ms)} ms`;
  const s = ms / 1000;
  if (s < 120) return `${Math.round(s)} s`;
  if (s < 7200) return `${Math.round(s / 60)} min`;
  return s < 172800 ? `${Math.round(s / 3600)} h` : `${Math.round(s / 86400)} days`;
}
