// Stacked chart of this node's requested blocks by source, over time.

import { svg, time } from "./dom.js";

const LAYERS = [["live", "local"], ["flow", "peer"], ["recompute", "recompute"], ["miss", "miss"]];
const SHOWN_S = 300; // minimum time span
const LEFT = 44;
const BELOW = 22;

export function drawHistory(chart, history) {
  const [width, height] = [chart.clientWidth || 600, chart.clientHeight || 220];
  const [right, bottom] = [width - 4, height - BELOW];
  const span = Math.max(SHOWN_S, history[0]?.ago_s ?? 0);
  const x = (ago) => (LEFT + (right - LEFT) * (1 - ago / span)).toFixed(1);
  const y = (share) => (bottom - (bottom - 8) * share).toFixed(1);
  const paths = new Map(LAYERS.map(([kind]) => [kind, ""]));
  let requested = 0;
  for (let i = 1; i < history.length; i++) {
    const [before, now] = [history[i - 1], history[i]];
    const got = LAYERS.map(([, name]) => Math.max(0, now.got[name] - before.got[name]));
    const total = got.reduce((sum, each) => sum + each, 0);
    requested += total;
    let below = 0;
    LAYERS.forEach(([kind], n) => {
      if (!got[n]) return;
      const above = below + got[n] / total;
      paths.set(kind, `${paths.get(kind)}M${x(before.ago_s)} ${y(below)}V${y(above)}H${x(now.ago_s)}V${y(below)}Z`);
      below = above;
    });
  }
  const text = (left, top, anchor, words) => svg("text", { x: left, y: top, "text-anchor": anchor, "font-size": 12 }, words);
  const lines = [0, 0.5, 1].flatMap((share) => [
    svg("line", { x1: LEFT, x2: right, y1: y(share), y2: y(share) }),
    text(LEFT - 6, Number(y(share)) + 4, "end", `${100 * share} %`),
  ]);
  chart.setAttribute("viewBox", `0 0 ${width} ${height}`);
  chart.replaceChildren(
    ...lines,
    ...[...paths].map(([kind, d]) => svg("path", { class: kind, d })),
    text(LEFT, height - 5, "start", `${time(span * 1000)} ago`),
    text(right, height - 5, "end", "now"),
    ...(requested ? [] : [text((LEFT + right) / 2, bottom - (bottom - 8) / 4, "middle", "No engine requests yet.")]),
  );
}
