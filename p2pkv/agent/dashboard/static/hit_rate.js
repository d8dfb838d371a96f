// The cell's hit rate by tier, and what explains it: the savings, computed tokens by cause, the age of evictions, and the capacity curve.

import { byId, bytes, count, html, svg, time } from "./dom.js";

const LEFT = 44;
const ABOVE = 22;
const BELOW = 38;

const share = (value) => `${(100 * value).toFixed(1)} %`;
const text = (x, y, words, more = {}) => svg("text", { x, y, "text-anchor": "middle", "font-size": 12, ...more }, words);
const hint = (words) => html("p", { class: "hint" }, words);
const withCode = (words) => words.split("`").map((part, i) => (i % 2 ? html("code", {}, part) : part));

// rows: [title, share between 0 and 1, class]
function bars(rows) {
  return html("div", { class: "bars" }, ...rows.flatMap(([title, value, kind]) => [
    html("span", {}, title),
    svg("svg", { "aria-hidden": true }, svg("rect", { class: kind, width: `${100 * value}%`, height: "100%" })),
    html("span", { class: "number" }, share(value)),
  ]));
}

export const nodeHitRate = (vitals) => (vitals.hit_rate !== null ? share(vitals.hit_rate) : vitals.hit_rate_complete ? "–" : "unknown");

function showHitRate(prompts, period) {
  const isKnown = prompts.hit_rate !== null;
  const isIdle = !isKnown && prompts.complete;
  const scope = isKnown ? `Share of the cell's ${count(prompts.tokens)} prompt tokens ${period} that were not computed.` : "";
  byId("hit-rate").textContent = isKnown ? share(prompts.hit_rate) : isIdle ? "–" : "unknown";
  byId("hit-notes").textContent = [isIdle ? `No prompts ${period}.` : scope, ...prompts.notes].join(" ");
  const tiers = prompts.sources.map((row) => [`From ${row.title}`, row.share, "live"]);
  byId("tiers").replaceChildren(...(isKnown ? [bars([...tiers, ["Computed", 1 - prompts.hit_rate, "flow"]])] : []));
}

function showSaved(saved, period) {
  const figure = (value, complete, format) => (value === null ? "unknown" : `${complete ? "" : "at least "}${format(value)}`);
  byId("saved-tokens").textContent = figure(saved.tokens, saved.tokens_complete, count);
  byId("saved-time").textContent = figure(saved.prefill_s, saved.prefill_complete, (s) => (s ? time(s * 1000) : "0 s"));
  byId("saved-notes").textContent = [`Beyond the engines' own caches, in the cell ${period}.`, ...saved.notes].join(" ");
}

export function showMisses(misses) {
  const period = `in the last ${time(Math.max(1, misses.window_s) * 1000)}`;
  showHitRate(misses.prompts, period);
  showSaved(misses.saved, period);
  const computed = misses.causes.reduce((sum, row) => sum + row.tokens, 0);
  const plot = !computed ? [hint(`No computed tokens ${period}.`)] : [
    hint(`Shares of the ${count(computed)} tokens that the cell computed ${period}.`),
    bars(misses.causes.map((row) => [row.title, row.tokens / computed, "flow"])),
  ];
  const remedies = misses.causes.filter((each) => each.todo).map((each) => html("p", {}, html("b", {}, `${each.title}: `), ...withCode(each.todo)));
  byId("causes").replaceChildren(...plot, ...remedies, ...misses.notes.map(hint));
  showAges(misses.evicted_by_age);
}

function showAges(ages) {
  const total = ages.reduce((sum, each) => sum + each.tokens, 0);
  const bound = (i) => time(ages[i].within_s * 1000);
  const range = (i) => (i === 0 ? `under ${bound(0)}` : i === ages.length - 1 ? `over ${bound(i - 1)}` : `${bound(i - 1)} to ${bound(i)}`);
  const rows = ages.map((each, i) => [range(i), each.tokens / total, "flow"]).filter(([, value]) => value > 0);
  byId("ages").replaceChildren(...(total ? [html("h2", {}, "Time from eviction to reuse"), bars(rows)] : []));
}

export function showCurve(curve, [conclusion, ...notes]) {
  const chart = byId("curve");
  const about = curve ? [`Simulated from the lookups of the last ${time(curve.window_s * 1000)}, without disks. Unlike the hit rate, it omits partial blocks and the simulation's warm-up.`] : [];
  if (curve?.added_hbm_bytes) about.push(`Sizes are sums of store.capacity. GPU pages add ${bytes(curve.added_hbm_bytes)} to each.`);
  if (curve?.points.some((each) => !each.warm)) about.push("Hollow points may still rise.");
  byId("curve-advice").replaceChildren(curve ? html("p", {}, html("b", {}, conclusion)) : hint(conclusion), hint([...notes, ...about].join(" ")));
  chart.toggleAttribute("hidden", !curve);
  if (curve) drawCurve(chart, curve.points);
  else chart.replaceChildren();
}

function drawCurve(chart, points) {
  const [width, height] = [chart.clientWidth, chart.clientHeight];
  const x = (i) => LEFT + ((width - LEFT) * (i + 0.5)) / points.length;
  const y = (rate) => height - BELOW - (height - BELOW - ABOVE) * rate;
  chart.setAttribute("viewBox", `0 0 ${width} ${height}`);
  chart.replaceChildren(
    ...[0, 0.5, 1].flatMap((rate) => [
      svg("line", { x1: LEFT, x2: width, y1: y(rate), y2: y(rate) }),
      text(LEFT - 6, y(rate) + 4, `${100 * rate} %`, { "text-anchor": "end" }),
    ]),
    ...points.slice(1).map((point, i) =>
      svg("path", { class: point.scale === null ? "unlimited" : "", d: `M${x(i)} ${y(points[i].hit_rate)}L${x(i + 1)} ${y(point.hit_rate)}` })),
    ...points.map(({ scale, capacity_bytes: size, hit_rate: rate, warm }, i) => svg("g", { class: scale === 1 ? "now" : "" },
      svg("circle", { class: warm ? "" : "cold", cx: x(i), cy: y(rate), r: 5 }),
      text(x(i), y(rate) - 10, share(rate)),
      text(x(i), height - 20, scale === null ? "unlimited" : scale === 1 ? "now" : `${scale}×`),
      text(x(i), height - 4, size === null ? "" : bytes(size)))),
  );
}
