"""``p2pkv retain``: keep a prompt in the cell for a time, or list a node's leases."""

from __future__ import annotations

import json
from typing import Annotated, Any

import typer

from p2pkv.agent.http.auth import RETAIN
from p2pkv.cli.checks.base import size
from p2pkv.cli.durations import duration_option
from p2pkv.cli.endpoint import AgentOption, ConfigOption, Endpoint, JsonOption, plain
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
from p2pkv.errors import ConfigError


def retain(
    model: Annotated[str, typer.Option(help="The model's Hub name or folder name, not its served name.")] = "",
    tokens: TokensOption = None,
    hashes: HashesOption = None,
    ttl_s: Annotated[float, duration_option("--ttl", 0.001, 1e9, "How long to keep the prompt.")] = 300,
    lease: Annotated[str | None, typer.Option(help="ID of the lease to create or renew. Default: a random ID.")] = None,
    list_: Annotated[bool, typer.Option("--list", help="List the leases that the node holds instead.")] = False,
    agent: AgentOption = "",
    tenant: TenantOption = None,
    lora: LoraOption = None,
    lora_path: LoraPathOption = None,
    salt: SaltOption = None,
    config: ConfigOption = None,
    json_: JsonOption = False,
) -> None:
    """Keep a prompt's blocks in the cell until the lease expires, or until `p2pkv release` ends it.

    Exits with 1 if none of the blocks is cached yet. They are then retained if an engine stores them within a minute.
    """
    if list_ == bool(model):
        raise ConfigError("retain requires either --model or --list", hint="For instance --model NAME --tokens 1,2,3")
    if list_:
        held = Endpoint(agent, config).get_with("/v1/retention", RETAIN)
        print(json.dumps(held)) if json_ else _print_leases(held)
        return
    request = {"model": model, "lease_id": lease, "ttl_s": ttl_s}
    request |= {"tenant_id": tenant, "lora_name": lora, "lora_path": lora_path, "cache_salt": salt}
    request |= prompt_fields(tokens, hashes, hashes_as="hashes")
    endpoint = Endpoint(agent, config)
    result, note = endpoint.ask("/v1/retain", request, RETAIN)
    print_note(note)
    if json_:
        print(json.dumps(result))
    else:
        labels = node_labels(endpoint)
        for part in result["parts"]:
            node = labels.get(part["node"], part["node"])
            print(f"{part['protected']} of {part['blocks']} blocks ({size(part['bytes'])}) are retained on {node}")
        capped = " (the limit in retention.ttl_max_s)" if result["ttl_s"] < ttl_s - 0.001 else ""
        print(f"Lease {plain(result['lease_id'])} ends in {result['ttl_s']:g} s{capped}.")
    raise typer.Exit(0 if any(part["protected"] for part in result["parts"]) else 1)


def _print_leases(held: Any) -> None:
    print(f"{size(held['used_bytes'])} of {size(held['capacity_bytes'])} are retained on this node.")
    rows = [
        (
            *(plain(each[name]) for name in ("lease_id", "tenant", "model")),
            size(each["bytes"]),
            f"{each['protected']} of {each['blocks']}",
            f"{each['ttl_s']:.0f} s",
        )
        for each in held["leases"]
    ]
    if rows:
        table([("lease", "tenant", "model", "size", "blocks protected", "time left"), *rows])
    if held["left_out"]:
        print(f"{held['left_out']} smaller ones are not listed.")
