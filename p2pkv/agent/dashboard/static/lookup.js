// The prompt lookup form, which accepts block hashes, token IDs or text.

import { byId, bytes, count, html, nodeLabel, table, time } from "./dom.js";

// Returns the input's kind and its JSON. Integers are parsed as BigInt: hashes have 64 bits, JavaScript numbers only 53.
export function parsePrompt(pasted) {
  const words = pasted.replace(/["'[\],]/g, " ").trim().split(/\s+/);
  if (words.every((word) => /^\d{1,20}$/.test(word))) {
    const numbers = words.map(BigInt);
    return [numbers.every((number) => number < 2n ** 32n) ? "token_ids" : "hashes", `[${numbers.join(",")}]`];
  }
  const digests = words.map((word) => word.replace(/^0x/i, ""));
  if (digests.every((word) => /^([0-9a-f]{2}){8,64}$/i.test(word))) return ["hashes", JSON.stringify(digests)];
  return ["prompt", JSON.stringify(pasted)];
}

// Returns the header for the token in the form. A header cannot hold other characters, and no token has them.
export function authorization() {
  const token = byId("token").value.replace(/[^!-~]/g, "");
  return token ? { authorization: `Bearer ${token}` } : {};
}

async function post(path, body) {
  const answer = await fetch(path, { method: "POST", headers: { "content-type": "application/json", ...authorization() }, body });
  const result = await answer.json();
  if (!answer.ok) throw new Error([result.error, result.hint].filter(Boolean).join(". "));
  return [result, answer.headers.get("p2pkv-note")];
}

const tiers = (row) => Object.entries(row.tiers).filter(([, blocks]) => blocks).map(([tier, blocks]) => `${count(blocks)} ${tier}`).join(", ") || "–";

function holdersTable(rows) {
  return table([
    ["Node", (row) => `${nodeLabel(row.node)}${row.self ? " (this node)" : ""}`, "name"],
    ["Cached", (row) => `${count(row.depth)} of ${count(row.blocks)} blocks`, "number"],
    ["Tiers", tiers],
    ["Fetchable", (row) => (row.fetch_blocks ? `${count(row.fetch_blocks)} (${bytes(row.fetch_bytes)})` : "–"), "number"],
    ["To compute", (row) => `${count(row.compute_tokens)} tokens`, "number"],
    ["Last seen", (row) => (row.self ? "–" : `${time(row.age_ms)} ago`), "number"],
  ], rows, "No live node has a cache of this model.");
}

export function describePlan(plan) {
  if (!plan.blocks) return html("p", {}, `This prompt is shorter than one block of ${count(plan.block_tokens)} tokens.`);
  const runs = plan.runs.filter((run) => !run.self).map((run) => `${count(run.blocks)} from ${nodeLabel(run.node)}`);
  const { parts } = plan;
  const others = parts.filter((part) => part.namespace !== plan.namespace).reduce((sum, part) => sum + part.fetch_blocks, 0);
  if (others) runs.push(`${count(others)} of other KV groups or shards`);
  if (plan.stop === plan.blocks && !runs.length) {
    return html("p", {}, `This node has ${parts.some((part) => part.shard) ? "its shards of " : ""}the whole prompt.`);
  }
  const pulled = runs.length ? `This node would pull ${runs.join(", ")}, in ${time(plan.pull_ms)}` : "This node would pull nothing";
  return html("p", {}, `${pulled}. Stop reason: ${plan.why_text}.`);
}

async function lookUp(model, tenant, pasted) {
  const [kind, json] = parsePrompt(pasted);
  const body = `{"model":${JSON.stringify(model)},"tenant_id":${JSON.stringify(tenant || null)},"${kind}":${json}}`;
  if (kind === "prompt") {
    const [scores, note] = await post("score_completions", body);
    const rows = Object.entries(scores).sort(([, a], [, b]) => b - a);
    const columns = [["Node", ([address]) => address], ["Blocks, weighted by tier", ([, score]) => String(score), "number"]];
    return [table(columns, rows, "No node has a prefix of this text."), note];
  }
  const [[score, note], [plans]] = await Promise.all([post("v1/score", body), post("v1/plan", body)]);
  return [holdersTable(score.candidates.slice(0, 50)), ...plans.map(describePlan), note];
}

export function initLookupForm() {
  let latest = 0;
  byId("ask").addEventListener("submit", async (event) => {
    event.preventDefault();
    const sequence = ++latest;
    let shown;
    try {
      shown = (await lookUp(byId("model").value, byId("tenant").value, byId("prompt").value)).filter(Boolean)
        .map((each) => (typeof each === "string" ? html("p", { class: "hint" }, each) : each));
    } catch (error) {
      shown = [html("p", { class: "problem" }, error.message)];
    }
    if (sequence === latest) byId("answer").replaceChildren(...shown);
  });
}

export function setModelOptions(models) {
  const select = byId("model");
  if (models.join("\n") === [...select.options].map((option) => option.value).join("\n")) return;
  const chosen = select.value;
  select.replaceChildren(...models.map((model) => html("option", { value: model }, model)));
  if (models.includes(chosen)) select.value = chosen;
}
