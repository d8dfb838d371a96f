"""``p2pkv evict``: evict blocks from one node or from the cell."""

from __future__ import annotations

import json
from typing import Annotated, Any

import typer

from p2pkv.agent.http.auth import EVICT
from p2pkv.cli.checks.base import size
from p2pkv.cli.endpoint import AgentOption, ConfigOption, Endpoint, JsonOption, node_text, plain
from p2pkv.cli.ops.lookup import (
    HashesOption,
    LoraOption,
    LoraPathOption,
    SaltOption,
    TenantOption,
    TokensOption,
    print_note,
    prompt_fields,
)
from p2pkv.errors import Busy, ConfigError


def evict(
    model: Annotated[
        str | None, typer.Option(help="Evict this model's blocks; one prompt's with --tokens or --hashes.")
    ] = None,
    tokens: TokensOption = None,
    hashes: HashesOption = None,
    namespace: Annotated[str | None, typer.Option(help="Evict all blocks of a namespace listed by /v1/blocks.")] = None,
    everything: Annotated[bool, typer.Option("--everything", help="Evict all blocks.")] = False,
    cell: Annotated[bool, typer.Option("--cell", help="Evict on all nodes of the cell, not only on one.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", "-n", help="Count the blocks without evicting them.")] = False,
    agent: AgentOption = "",
    tenant: TenantOption = None,
    lora: LoraOption = None,
    lora_path: LoraPathOption = None,
    salt: SaltOption = None,
    config: ConfigOption = None,
    json_: JsonOption = False,
) -> None:
    """Evict blocks from the memory and disks of one node or of the whole cell, and from shared storage.

    Select a tenant, a model, a prompt (--model with --tokens or --hashes), a namespace, or everything. Exits with 1 if
    no block matches. Reports an error if a tier fails, or if a node does not confirm, and then lists those nodes.

    Without --tenant, --model selects the caches of all tenants, but a prompt only those of the default tenant. The
    output names each cache's tenant.

    In shared storage, --everything skips the caches that the node or cell does not use, which may be another cell's.
    It then lists them, and reports an error.

    Without --cell, peers keep their copies, which engines can fetch again.
    """
    if "" in (model, namespace) or (not model and "" in (tenant, lora, salt)):
        raise ConfigError("cannot evict: a selector is empty", hint="Give each option a value, or omit it.")
    if [bool(model or tenant), bool(namespace), everything].count(True) != 1:
        raise ConfigError(
            "evict requires exactly one selector", hint="Give --model and/or --tenant, --namespace, or --everything."
        )
    request = {"namespace": namespace, "everything": everything, "dry_run": dry_run}
    request |= {"tenant_id": tenant, "lora_name": lora, "lora_path": lora_path, "cache_salt": salt}
    if model:
        request["model"] = model
    if tokens is not None or hashes is not None:
        request |= prompt_fields(tokens, hashes, hashes_as="hashes")
    if cell:
        request |= {"cell": True, "background": True}
    endpoint = Endpoint(agent, config)
    evicted, note = endpoint.ask("/v1/evict", request, EVICT)
    print_note(note)
    while evicted["state"] == "running":  # the agent limits the time of each step
        evicted = endpoint.get_with(f"/v1/evict?job={evicted['job']}", EVICT)
    found = everything or evicted["blocks"] > 0 or bool(evicted["spared"] or evicted.get("in_engines"))
    print(json.dumps(evicted)) if json_ else _print_result(evicted, cell=cell, found=found)
    if unconfirmed := evicted["unconfirmed"]:
        advice = "Repeat the command when they are back, repaired or purged."
        if all(node.get("catches_up") for node in unconfirmed):
            advice = "They apply the eviction when they are back, so you need not repeat the command."
        raise Busy(
            f"{len(unconfirmed)} of {len(unconfirmed) + evicted['confirmed']} nodes did not confirm the eviction",
            hint=f"Their engines may still read the blocks. {advice}",
        )
    if (spared := evicted["spared"]) and not dry_run:
        scope = "this cell" if cell else "this node"
        alternative = "" if cell else ", or add --cell"
        raise Busy(
            f"matching blocks remain in {len(spared)} cache(s) that {scope} does not use",
            hint=f"Evict them by --model or --namespace{alternative}. Other cells may use those in shared storage.",
        )
    raise typer.Exit(0 if found else 1)


def _print_result(evicted: Any, *, cell: bool, found: bool) -> None:
    for row in evicted["namespaces"]:
        cache = f"{plain(row['model']) or '?'} (tenant {plain(row.get('tenant') or '?')})"
        print(f"{row['namespace']}  {cache}: {row['blocks']} blocks, {size(row['bytes'])}")
    for text in evicted["remains"]:
        print(f"Not removed: {plain(text)}.")
    for cache in evicted["spared"]:
        print(f"Not removed: the blocks in {plain(cache)}.")
    where = f"{evicted['confirmed']} node(s) and their" if cell else "this node and its"
    if evicted.get("in_engines") and not evicted["blocks"]:
        print("No stored block matched, but blocks were evicted from the engines' own caches.")
    elif found:
        outcome = "would be evicted without --dry-run" if evicted["dry_run"] else f"were evicted from {where} storage"
        print(f"{evicted['blocks']} blocks ({size(evicted['bytes'])}) {outcome}.")
    else:
        print(f"Nothing was evicted: {where} storage have no matching blocks.")
    for node in evicted["unconfirmed"]:
        print(f"Not confirmed by {node_text(node)} at {plain(node['address'])}: {plain(node['reason'])}.")
