"""``p2pkv explain``: show which of a prompt's KV blocks an agent would fetch from which source, and the estimates
behind that decision.
"""

from __future__ import annotations

import json
from typing import Annotated, Any

import typer

from p2pkv.agent.http.auth import LOOKUP
from p2pkv.cli.durations import duration_option
from p2pkv.cli.endpoint import AgentOption, ConfigOption, Endpoint, plain
from p2pkv.cli.ops.lookup import (
    HashesOption,
    LoraOption,
    LoraPathOption,
    SaltOption,
    TenantOption,
    TokensOption,
    node_labels,
    print_note,
    prompt_fields,
    table,
)


def explain(
    model: Annotated[str, typer.Option(help="The model's Hub name or folder name, not its served name.")],
    tokens: TokensOption = None,
    hashes: HashesOption = None,
    agent: AgentOption = "",
    prefill_ms: Annotated[
        float | None,
        duration_option(
            "--prefill-ms",
            0.001,
            1e9,
            "Prefill time per block; default: the node's latest report from an engine.",
            unit="ms",
        ),
    ] = None,
    tenant: TenantOption = None,
    lora: LoraOption = None,
    lora_path: LoraPathOption = None,
    salt: SaltOption = None,
    config: ConfigOption = None,
    json_: Annotated[bool, typer.Option("--json", help="Print the agent's raw JSON response.")] = False,
) -> None:
    """Show which of a prompt's blocks an agent would fetch, from which sources, and why. Nothing is fetched."""
    body = {"model": model, "tenant_id": tenant, "lora_name": lora, "lora_path": lora_path, "cache_salt": salt}
    body |= prompt_fields(tokens, hashes, hashes_as="hashes")
    endpoint = Endpoint(agent, config)
    plans, note = endpoint.ask("/v1/plan", body | {"prefill_ms": prefill_ms}, LOOKUP)
    if json_ or plans:
        print_note(note)
    if json_:
        print(json.dumps(plans))
        return
    if not plans:
        print(plain(note) or "no engine in this cell has a cache for this model")
        return
    labels = node_labels(endpoint)
    for plan in plans:
        _show(plan, labels)


def _show(plan: dict[str, Any], labels: dict[str, str]) -> None:
    size = plan["block_bytes"] / (1 << 20)
    print(f"namespace {plan['namespace']}: {plan['blocks']} blocks of {plan['block_tokens']} tokens, {size:.3g} MiB")
    summary = f"fetch {plan['stop']} blocks in {plan['pull_ms']:.3g} ms"
    if plan["without_ms"] is not None:
        summary += f", and recompute the rest in {plan['rest_ms']:.3g} ms; full recompute: {plan['without_ms']:.3g} ms"
    print(f"{summary}\nstop reason: {plan['why_text']}")
    columns = ("shard", "group", "window_tokens", "cached_tokens", "fetch_blocks")
    parts = [tuple(str(part[name]) for name in columns) for part in plan["parts"]]
    if parts:
        table([("shard", "KV group", "window", "cached tokens", "blocks to fetch"), *parts])
    runs = [
        (_name(run, labels), run["tier"], str(run["first"]), str(run["blocks"]), f"{run['ends_ms']:.3g}")
        for run in plan["runs"]
    ]
    if runs:
        table([("from", "tier", "first block", "blocks", "ETA ms"), *runs])
    sources = [
        (
            labels.get(source["node"], source["node"]),
            source["tier"],
            str(source["blocks"]),
            f"{source['bytes_per_s'] / 1e6:.4g}",
            f"{source['first_byte_ms']:.3g}",
            f"{source['busy_ms']:.3g}",
            f"{source['setup_ms']:.3g}",
            f"{100 * source['spread']:.0f} %",
            f"{100 * source['failing']:.0f} %",
            "never" if source["age_s"] is None else f"{source['age_s']:.0f} s ago",
            "yes" if source["answers"] else "NO",
        )
        for source in plan["sources"]
    ]
    if sources:
        expected = ("throughput MB/s", "latency ms", "queue ms", "connect ms", "spread", "failure rate")
        table([("source", "tier", "blocks", *expected, "last pull", "reachable"), *sources])


def _name(run: dict[str, Any], labels: dict[str, str]) -> str:
    label = labels.get(run["node"], str(run["node"]))
    return f"{label} (this node)" if run["self"] else label
