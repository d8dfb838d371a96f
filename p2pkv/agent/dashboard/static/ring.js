// Draws the cell as a ring, with a memory bar per node and an arrow per transfer.

import { elide, nodeLabel, svg } from "./dom.js";

const HALF = 320; // half the chart's width, in SVG units
const BAR = 44;
const RACK_LETTERS = 8;
const NODE_LETTERS = 14;
const MARGIN_MAX = 0.4 * HALF; // on a narrow screen, labels are shortened to leave room for the ring

// Sorts nodes by rack, then by name. This node and its rack come first.
export function sortNodes(nodes) {
  const own = nodes.find((node) => node.self)?.rack ?? "";
  const key = (node) => [node.rack === own ? 0 : 1, node.rack, node.self ? 0 : 1, node.name, node.node];
  return nodes
    .map((node) => [key(node), node])
    .sort(([a], [b]) => {
      const i = a.findIndex((part, n) => part !== b[n]);
      return i < 0 ? 0 : a[i] < b[i] ? -1 : 1;
    })
    .map(([, node]) => node);
}

const at = (angle, radius) => [radius * Math.sin(angle), -radius * Math.cos(angle)];
const point = (angle, radius) => at(angle, radius).map((value) => value.toFixed(1)).join(" ");

function label(angle, radius, text, size) {
  const [x, y] = at(angle, radius);
  const side = Math.sin(angle);
  const anchor = Math.abs(side) < 0.2 ? "middle" : side > 0 ? "start" : "end";
  const down = Math.cos(angle) > 0.9 ? 0 : Math.cos(angle) < -0.9 ? 0.75 : 0.35;
  return svg("text", { x, y: y + down * size, "text-anchor": anchor, "font-size": size }, text);
}

// Returns each node's angle, and the angle between neighbors.
function angles(nodes) {
  const racks = new Set(nodes.map((node) => node.rack)).size;
  const gap = racks > 1 ? Math.max(1, nodes.length / 60) : 0; // between racks, in nodes
  const step = (2 * Math.PI) / (nodes.length + racks * gap);
  let angle = 0;
  const where = nodes.map((node, i) => {
    if (i) angle += step * (node.rack === nodes[i - 1].rack ? 1 : 1 + gap);
    return angle;
  });
  return [where, step];
}

function rackArcs(nodes, where, radius, size) {
  const racks = new Map();
  nodes.forEach((node, i) => {
    if (node.rack) racks.set(node.rack, [racks.get(node.rack)?.[0] ?? where[i], where[i]]);
  });
  const room = (2 * Math.PI * radius) / Math.max(1, racks.size);
  return [...racks].flatMap(([rack, [from, to]]) => {
    const arc = `M${point(from, radius)}A${radius} ${radius} 0 ${to - from > Math.PI ? 1 : 0} 1 ${point(to, radius)}`;
    const name = rack.length > RACK_LETTERS ? `${rack.slice(0, RACK_LETTERS - 1)}…` : rack;
    const drawn = [svg("path", { class: "rack", d: arc })];
    if (name.length * size * 0.62 < room) drawn.push(label((from + to) / 2, radius + 6, name, size));
    return drawn;
  });
}

function flow(from, to, radius, width, faint) {
  const [start, [x, y]] = [at(from, radius), at(to, radius)];
  const [cx, cy] = [(start[0] + x) / 4, (start[1] + y) / 4]; // half-way to the centre
  const length = Math.hypot(cx - x, cy - y) || 1;
  const [ux, uy] = [(cx - x) / length, (cy - y) / length]; // from the reader back along the line
  const head = 6 + width;
  const wing = head * 0.45;
  const [bx, by] = [x + ux * head, y + uy * head];
  const kind = faint ? " faint" : "";
  return [
    svg("path", { class: `flow${kind}`, d: `M${start}Q${cx} ${cy} ${bx} ${by}`, "stroke-width": width }),
    svg("path", { class: `arrow${kind}`, d: `M${x} ${y}L${bx - uy * wing} ${by + ux * wing}L${bx + uy * wing} ${by - ux * wing}Z` }),
  ];
}

// Returns the margin for labels, and the length of node labels. If that is 0, racks are labeled instead.
function labelMargin(nodes, step, size) {
  const letters = (count) => count * size * 0.62;
  const wanted = Math.max(6, ...nodes.map((node) => nodeLabel(node.node).length));
  const shown = Math.min(wanted, NODE_LETTERS, Math.max(7, Math.floor(MARGIN_MAX / letters(1))));
  if (step * (HALF - letters(shown)) > letters(shown)) return [letters(shown), shown];
  const longest = Math.max(0, ...nodes.map((node) => Math.min(RACK_LETTERS, node.rack.length)));
  return [Math.max(20, longest ? letters(longest) + 8 : 0), 0];
}

// Highlights the transfers of `chosen`, and calls `choose` with the node under the pointer. Returns whether labels fit.
export function drawRing(chart, cell, chosen, choose) {
  const nodes = sortNodes(cell.nodes.filter((node) => !node.router));
  const [where, step] = angles(nodes);
  const size = Math.max(12, (12 * 2 * HALF) / (chart.clientWidth || 2 * HALF)); // 12 pixels, whatever the scale
  const [room, letters] = labelMargin(nodes, step, size);
  const named = letters > 0;
  const outer = HALF - room - 8;
  const inner = outer - BAR;
  const thick = Math.min(22, step * inner * 0.7);
  const dot = Math.min(4, Math.max(1.5, thick / 3));
  const rim = inner - 3 - dot; // where the dots are
  const angleOf = new Map(nodes.map((node, i) => [node.node, where[i]]));
  const top = Math.max(1, ...cell.flows.map((each) => each.bytes_per_s));
  const lines = cell.flows
    .filter((each) => angleOf.has(each.source) && angleOf.has(each.reader))
    .flatMap((each) => {
      const faint = chosen != null && each.source !== chosen && each.reader !== chosen;
      const width = 1 + 6 * Math.sqrt(each.bytes_per_s / top);
      return flow(angleOf.get(each.source), angleOf.get(each.reader), rim - dot - 1, width, faint);
    });
  const drawn = nodes.map((node, i) => {
    const angle = where[i];
    const used = node.vitals ? node.vitals.live_bytes / Math.max(1, node.vitals.arena_bytes) : 0;
    const bar = (from, to) => `M${point(angle, from)}L${point(angle, to)}`;
    const state = node.state === "unreachable" ? " bad" : node.state === "left" ? " left" : "";
    const half = Math.min(0.09, step / 2); // half the angle of the hover area
    const corners = [[-half, inner - 12], [-half, outer + 3], [half, outer + 3], [half, inner - 12]];
    const reach = `M${corners.map(([aside, radius]) => point(angle + aside, radius)).join("L")}Z`;
    const group = svg("g", { class: `node${node.self ? " self" : ""}${state}${node.node === chosen ? " chosen" : ""}` },
      svg("path", { class: "hit", d: reach }),
      svg("path", { class: "track", d: bar(inner, outer), "stroke-width": thick }),
      svg("circle", { class: "dot", cx: at(angle, rim)[0], cy: at(angle, rim)[1], r: dot }));
    if (used > 0) group.append(svg("path", { class: "fill", d: bar(inner, inner + BAR * Math.min(1, used)), "stroke-width": thick }));
    if (named) group.append(label(angle, outer + 5, elide(nodeLabel(node.node), letters), size));
    else if (node.self) group.append(svg("path", { class: "here", d: `M0 ${-outer - 8}l-7 -14h14z` }));
    group.addEventListener("pointerenter", () => choose(node.node));
    group.addEventListener("click", () => choose(node.node));
    return group;
  });
  chart.setAttribute("viewBox", `${-HALF} ${-HALF} ${2 * HALF} ${2 * HALF}`);
  if (nodes.length === 1) drawn.push(label(0, 0, "No peers yet.", size));
  chart.replaceChildren(...lines, ...(named ? [] : rackArcs(nodes, where, outer + 6, size)), ...drawn);
  return named;
}
