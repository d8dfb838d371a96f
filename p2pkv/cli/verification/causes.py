"""Explains why an engine did not load the prompt that another engine computed. Performs no I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from p2pkv.cli.verification.answers import Answer
from p2pkv.gossip.mismatches import ADVICE, DEFAULT_ADVICE
from p2pkv.monitor.findings import Finding
from p2pkv.wire.causes import Cause as MissCause

SGLANG_LAYOUT: Final = "sglang:p2pkv_layout_id"
CACHE_CONFIG: Final = "vllm:cache_config_info"
OPTION: Final = """--kv-transfer-config '{"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}'"""
DOCTOR: Final = "On that engine's node, run: p2pkv doctor --cluster"
JOIN: Final = (
    "Give both agents the same cell and key, and a seed (docs/runbook.md). `p2pkv status` shows why a join fails."
)
LAYOUT_FINDINGS: Final = ("hash-seeds-differ", "layouts-differ")
CAUSES_OF_MISSES: Final = (*LAYOUT_FINDINGS, "agent-not-ready", "pulls-failing", "engine-refused")
"""The agent's findings that can explain a miss."""


class Cause(msgspec.Struct, frozen=True):
    """The reason why an engine failed verification. docs/engines.md lists the names."""

    name: str
    text: str
    todo: str


class CellView(NamedTuple):
    """What one agent knows: the state of each node by ID, including its own, and its findings."""

    states: Mapping[str, str]
    findings: Sequence[Finding]


def sharing_disabled(url: str, check: str = "") -> Cause:
    """Return the cause for an engine that failed a check, whose name may be unknown."""
    failed = f"its check {check}" if check else "one of its checks"
    text = f"{url} serves without sharing, because {failed} failed"
    return Cause("sharing-disabled", text, "The engine's log, and `p2pkv status` on its node, have the details.")


def no_agent(url: str) -> Cause:
    """Return the cause for an engine without an agent."""
    todo = "Start `p2pkv agent` on each of its hosts, or set P2PKV_SOCKET. Its log says if an agent rejected it."
    return Cause("no-agent", f"{url} is not connected to an agent", todo)


def of_engine(url: str, answer: Answer) -> Cause | None:
    """Return the reason why a vLLM server cannot share with any other, if there is one."""
    metrics = answer.after
    reported_check = answer.report.failed_check if answer.report else ""
    check = reported_check or metrics.label("vllm:p2pkv_sharing_disabled", "check")
    if check:
        return sharing_disabled(url, check)
    if not metrics.has("vllm:"):
        return None
    if not metrics.has("vllm:p2pkv_") and answer.report is None:
        return Cause("no-connector", f"{url} has no p2pkv connector", f"Start it with {OPTION}")
    if not metrics.total("vllm:p2pkv_agent_connected"):
        return no_agent(url)
    return None


def of_pair(computed: Answer, missed: Answer) -> Cause | None:
    """Return the difference between two engines' caches that keeps them from sharing, if there is one."""
    fields = []
    if computed.report and missed.report:
        fields = [
            name for name, value in computed.report.layout.items() if missed.report.layout.get(name, value) != value
        ]
    for field, label in ("model", "cache"), ("tenant", "tenant"):
        one, other = (answer.agent_label(label) for answer in (computed, missed))
        named = one != other and all(answer.agent_label("node") for answer in (computed, missed))
        if named or field in fields:
            text = f"the engines have different {field}s" + (f": {one!r} and {other!r}" if named else "")
            return Cause(
                f"{field}s-differ", text, f"If they should share, give their connectors the same `{field}` option."
            )
    if fields:
        advice = next((advice for name, advice in ADVICE.items() if name in fields), DEFAULT_ADVICE)
        if "order" in fields:
            advice = f"Use the same connector on every engine. {advice}"
        if "engine_format" in fields:
            advice += " `p2pkv doctor --cluster` names the settings and files that differ."
        return Cause("layouts-differ", f"the engines' KV cache layouts differ in {', '.join(fields)}", advice)
    layout_ids = {answer.after.total(SGLANG_LAYOUT) for answer in (computed, missed)} - {0}
    if len(layout_ids) > 1:
        todo = "`p2pkv doctor --cluster` names the settings and files that differ."
        return Cause("layouts-differ", "the engines' KV cache layouts differ", todo)
    return None


def prefers_recompute(missed: Answer) -> bool:
    """Return whether the engine declined or aborted a fetch because it expected prefill to be faster."""
    if MissCause.SLOW_FETCH in missed.miss_causes:
        return True
    declined = missed.increase("vllm:p2pkv_lookup_blocks_total", result="recompute")
    return declined + missed.increase("vllm:p2pkv_load_failures_total", reason="recompute") > 0


def of_miss(computed: Answer, missed: Answer, cell: CellView, *, adapter: bool = False) -> Cause:
    """Explain a miss for which :func:`of_engine` and :func:`of_pair` found no cause."""
    nodes = [computed.node, missed.node]
    states = [cell.states.get(node) for node in nodes]
    agents = f"the engines' agents ({' and '.join(nodes)})"
    if all(nodes) and any(states) and set(states) != {"alive"}:
        refusals = [each.text for each in cell.findings if each.name == "seeds-refused"]
        state = "cannot reach each other" if all(states) else "have not joined one cell"
        return Cause("not-joined", "; ".join([f"{agents} {state}", *refusals]), DOCTOR if all(states) else JOIN)
    if missed.cached_tokens is None:
        text = "the engine reports no cached tokens per request, and its metrics are off or include other requests"
        todo = "Check that it has a p2pkv connector of this version, or add --enable-prompt-tokens-details."
        return Cause("inconclusive", text, todo)
    if missed.report and missed.report.foreign_tokens:
        text = "another connector of the engine loaded the prompt before p2pkv's could"
        return Cause("inconclusive", text, "List p2pkv's connector before other caches in the MultiConnector.")
    if prefers_recompute(missed):
        text = "the engine found the blocks, but expected recomputing them to be faster than fetching them"
        todo = (
            "This is normal for a small model or a slow network. Raise --tokens, or set the option cost_aware to false."
        )
        return Cause("recompute-faster", text, todo)
    if MissCause.FETCH_FAILED in missed.miss_causes or missed.increase("vllm:p2pkv_load_failures_total"):
        return Cause("load-failed", "the engine found the blocks, but could not load them", DOCTOR)
    if MissCause.LOOKUP_FAILED in missed.miss_causes or missed.increase("vllm:p2pkv_lookup_failures_total"):
        return Cause("lookup-failed", "the engine's agent did not answer the lookup in time", DOCTOR)
    if adapter:
        text = "the lookup missed, most likely because the engines' copies of the adapter differ in path or content"
        todo = "Load the same files from the same path on both. To rule out other causes, verify the base model."
        return Cause("adapters-differ", text, todo)
    # If both layouts are known, they are equal, and a conflict is another engine's.
    compared = all(answer.report and answer.report.layout for answer in (computed, missed))
    for finding in cell.findings if any(states) else ():
        if finding.name in CAUSES_OF_MISSES and not (compared and finding.name in LAYOUT_FINDINGS):
            return Cause("not-found", f"the lookup missed, and the agent reports: {finding.text}", finding.todo)
    if all(nodes) and nodes[0] != nodes[1] and not any(states):
        text = f"the lookup missed, most likely because {agents} have not joined one cell"
        return Cause("not-joined", text, f"To confirm it, pass one of them with --agent. {JOIN}")
    todo = "Check that the first engine may store and this one may load, and run `p2pkv status` on both nodes."
    return Cause("not-found", "the lookup missed: the first engine's blocks were not in the index", todo)
