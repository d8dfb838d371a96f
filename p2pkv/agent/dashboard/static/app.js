// Dashboard entry point. Polls the agent every two seconds while the page is visible, and renders the response.

import { authorization, initLookupForm, setModelOptions } from "./lookup.js";
import { byId, bytes, count, html, nodeLabel, percent, rate, setNodeLabels, table, time } from "./dom.js";
import { drawHistory } from "./history.js";
import { nodeHitRate, showCurve, showMisses } from "./hit_rate.js";
import { drawRing } from "./ring.js";

const EVERY_MS = 2000;
const FINDINGS_EVERY_MS = 5000;
const ROWS = 8;
const STALE_MS = 60_000; // node stats older than this are not shown

let cell = null;
let chosen = null; // the node under the pointer
let updatedAt = 0;

const mono = (text) => html("span", { class: "mono" }, text);
const setText = (id, text) => (byId(id).textContent = text);
const sum = (rows, value) => rows.reduce((total, row) => total + value(row), 0);
const warnings = ({ vitals }) => (vitals ? [...vitals.failing_tiers.map((tier) => `${tier} failing`), ...(vitals.draining ? ["draining"] : [])].join(", ") : "");

function showSummary() {
  const known = cell.nodes.filter((node) => node.vitals).map((node) => node.vitals);
  const size = sum(known, (each) => each.arena_bytes);
  setText("pulling", rate(cell.flowing_bytes_per_s));
  setText("memory", percent(sum(known, (each) => each.live_bytes), size));
  setText("memory-of", `Memory used, of ${bytes(size)}`);
  const agents = cell.nodes.filter((node) => !node.router);
  const alive = agents.filter((node) => node.state === "alive").length;
  const unreachable = agents.filter((node) => node.state === "unreachable").length;
  setText("nodes", count(alive));
  byId("nodes-of").replaceChildren(alive === 1 ? "Node" : "Nodes", ...(unreachable ? [", ", html("b", { class: "bad" }, `${unreachable} unreachable`)] : []));
}

function showPool() {
  const { pool } = cell;
  const caveat = pool.reporting_nodes < pool.nodes ? `, extrapolated from ${count(pool.reporting_nodes)} of ${count(pool.nodes)} nodes` : "";
  setText("distinct", bytes(pool.distinct_bytes));
  setText("distinct-of", `Distinct blocks in memory${caveat}`);
  setText("duplication", pool.distinct_bytes ? `${pool.duplication.toFixed(2)}×` : "–");
  setText("moving", rate(pool.moved_bytes_per_s));
  setText("forwarded", bytes(pool.forwarded_bytes));
}

function showNode() {
  const node = cell.nodes.find((each) => each.node === chosen) ?? cell.nodes.find((each) => each.self);
  const { vitals } = node;
  const lines = [[
    node.self ? "this node" : node.state === "alive" ? `last seen ${time(node.age_ms)} ago` : node.state === "left" ? "left" : "unreachable",
    warnings(node),
    node.rack && `rack ${node.rack}`,
    vitals && `version ${vitals.version}`,
    vitals && `up for ${time(vitals.uptime_s * 1000)}`,
  ]];
  if (vitals) {
    lines.push([`${bytes(vitals.live_bytes)} of ${bytes(vitals.arena_bytes)} in use`, `${count(vitals.blocks)} blocks`,
      ...(vitals.hbm_blocks ? [`${count(vitals.hbm_blocks)} in HBM`] : []),
      ...(vitals.disk_bytes ? [`${bytes(vitals.disk_live_bytes)} of ${bytes(vitals.disk_bytes)} on disk`] : []),
      `${count(vitals.engines)} engine${vitals.engines === 1 ? "" : "s"}`]);
  } else lines.push([`${count(node.entries)} blocks in the index`]);
  lines.push([`inbound ${rate(node.pulls_bytes_per_s)}`, `outbound ${rate(node.gives_bytes_per_s)}`]);
  byId("node").replaceChildren(
    html("b", {}, node.name || mono(node.node), ` at ${node.address}`),
    ...(node.name ? [" · ID ", mono(node.node)] : []),
    ...lines.map((words) => html("div", {}, words.filter(Boolean).join(" · "))));
}

function showRing() {
  byId("here").hidden = drawRing(byId("ring"), cell, chosen, (node) => {
    if (node === chosen) return;
    chosen = node;
    showRing();
  });
  showNode();
}

function showTables() {
  const flows = cell.flows.slice(0, ROWS);
  byId("flows").replaceChildren(table([
    ["From", (flow) => nodeLabel(flow.source), "name"],
    ["To", (flow) => nodeLabel(flow.reader), "name"],
    ["Throughput", (flow) => rate(flow.bytes_per_s), "number"],
  ], flows, "No transfers in progress."));
  const measured = cell.nodes.filter((node) => node.pace).sort((a, b) => a.pace.answers - b.pace.answers || a.pace.bytes_per_s - b.pace.bytes_per_s);
  byId("slow").replaceChildren(table([
    ["Node", (node) => nodeLabel(node.node), "name"],
    ["Throughput", (node) => rate(node.pace.bytes_per_s), "number"],
    ["First byte", (node) => time(node.pace.first_byte_ms), "number extra"],
    ["Failure rate", (node) => (node.pace.answers ? percent(node.pace.failing, 1) : html("span", { class: "bad" }, "skipped")), "number"],
  ], measured.slice(0, ROWS), "This node has not pulled anything yet."));
  byId("prefixes").replaceChildren(table([
    ["Model", (prefix) => prefix.model, "long"],
    ["Tokens", (prefix) => count(prefix.tokens), "number"],
    ["Lookups", (prefix) => count(prefix.asked), "number"],
    ["Holders", (prefix) => count(prefix.holders), "number"],
    ["Last block", (prefix) => mono(`${prefix.hash.slice(0, 12)}…`), "extra"],
  ], cell.prefixes, cell.prefixes_need_token ? "Enter a token under Prompt lookup to see them." : "No repeated prefixes recently."));
  if (byId("all").closest("details").open) showAll();
}

function showAll() {
  const version = cell.version;
  byId("all").replaceChildren(table([
    ["Node", (node) => `${node.name || "–"}${node.self ? " (this node)" : node.router ? " (router)" : ""}`, "name"],
    ["ID", (node) => mono(node.node)],
    ["Address", (node) => node.address],
    ["Rack", (node) => node.rack || "–"],
    ["State", (node) => (node.state === "alive" && !warnings(node) ? "alive" : html("span", { class: "bad" }, node.state === "alive" ? warnings(node) : node.state))],
    ["RTT", (node) => time(node.rtt_ms), "number"],
    ["Memory", (node) => (node.vitals ? percent(node.vitals.live_bytes, node.vitals.arena_bytes) : "–"), "number"],
    ["Disk", ({ vitals }) => (vitals ? percent(vitals.disk_live_bytes, vitals.disk_bytes) : "–"), "number"],
    ["Blocks", (node) => count(node.entries), "number"],
    ["Hit rate", ({ vitals }) => (vitals ? nodeHitRate(vitals) : "–"), "number"],
    ["Version", ({ vitals }) => (!vitals ? "–" : vitals.version === version ? version : html("b", { class: "bad" }, vitals.version))],
  ], cell.nodes, ""));
}

function show() {
  setNodeLabels(cell.nodes);
  setText("cell-name", cell.cell);
  const me = cell.nodes.find((node) => node.self);
  document.title = `p2pkv ${cell.cell}`;
  const agents = cell.nodes.filter((node) => node.state === "alive" && !node.router);
  const reported = agents.filter((node) => node.vitals).length;
  const loading = reported < agents.length;
  setText("status", `${!cell.ready ? "Not ready yet" : loading ? "Loading" : "Live"}, as seen from ${nodeLabel(me.node)} · p2pkv ${cell.version}`);
  byId("status").className = "";
  setText("loading", `Loading: these figures cover the ${count(reported)} of ${count(agents.length)} nodes that have reported.`);
  byId("loading").hidden = !loading;
  showSummary();
  showPool();
  showMisses(cell.misses);
  showCurve(cell.curve, cell.curve_advice);
  showRing();
  drawHistory(byId("history"), cell.history);
  showTables();
  setModelOptions(cell.models);
  if (cell.prefixes_need_token) byId("token-field").hidden = false;
}

async function poll() {
  try {
    const answer = await fetch("v1/cell", { headers: authorization(), signal: AbortSignal.timeout(10_000) });
    if (!answer.ok) throw new Error(`HTTP ${answer.status}`);
    cell = await answer.json();
    for (const node of cell.nodes) if (node.vitals?.said_ms > STALE_MS) node.vitals = null;
    updatedAt = Date.now();
    show();
  } catch (error) {
    byId("status").className = "bad";
    setText("status", updatedAt ? `Agent unreachable for ${time(Date.now() - updatedAt)}: data is stale` : `Agent unreachable: ${error.message}`);
  }
  setTimeout(() => whenVisible(poll), EVERY_MS);
}

async function showFindings() {
  try {
    const { findings } = await (await fetch("v1/status", { signal: AbortSignal.timeout(10_000) })).json();
    const shown = findings.filter((each) => each.level !== "note");
    byId("problems").hidden = !shown.length;
    byId("findings").replaceChildren(...shown.map((each) =>
      html("p", {}, html("b", { class: "bad" }, each.level), ` ${each.text} `, mono(`[p2pkv-${each.name}]`), html("br"), each.todo)));
  } catch {
    // The header reports an unreachable agent.
  }
  setTimeout(() => whenVisible(showFindings), FINDINGS_EVERY_MS);
}

function whenVisible(then) {
  if (!document.hidden) then();
  else document.addEventListener("visibilitychange", () => whenVisible(then), { once: true });
}

byId("ring").addEventListener("pointerleave", (event) => {
  if (event.pointerType !== "mouse") return; // on a touch screen, the selection stays after the finger lifts
  chosen = null;
  if (cell) showRing();
});
byId("all").closest("details").addEventListener("toggle", () => cell && showAll());
let resized = 0;
addEventListener("resize", () => {
  cancelAnimationFrame(resized);
  resized = requestAnimationFrame(() => cell && show());
});
initLookupForm();
poll();
showFindings();
