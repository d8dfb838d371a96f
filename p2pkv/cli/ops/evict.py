"""``p2pkv evict``: evict blocks from one node."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from p2pkv.agent.http.auth import EVICT
from p2pkv.cli.checks.base import size
from p2pkv.cli.endpoint import AgentOption, ConfigOption, Endpoint, JsonOption, plain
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
from p2pkv.errors import ConfigError


def evict(
    model: Annotated[str, typer.Option(help="Evict this model's blocks; one prompt's with --tokens or --hashes.")] = "",
    tokens: TokensOption = None,
    hashes: HashesOption = None,
    namespace: Annotated[str, typer.Option(help="Evict all blocks of a namespace listed by /v1/blocks.")] = "",
    everything: Annotated[bool, typer.Option("--everything", help="Evict all blocks on the node.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", "-n", help="Count the blocks without evicting them.")] = False,
    agent: AgentOption = "",
    tenant: TenantOption = None,
    lora: LoraOption = None,
    lora_path: LoraPathOption = None,
    salt: SaltOption = None,
    config: ConfigOption = None,
    json_: JsonOption = False,
) -> None:
    """Evict blocks from one node's memory and disks, and from shared storage.

    Select a model, a prompt (--model with --tokens or --hashes), a namespace, or everything. Exits with 1 if no block
    matches, and reports an error if a tier fails.

    Peers keep their copies, which engines can fetch again, so run this on every node that holds the blocks.
    """
    if [bool(model), bool(namespace), everything].count(True) != 1:
        raise ConfigError(
            "evict requires exactly one selector", hint="Give one of --model, --namespace and --everything."
        )
    request = {"model": model, "namespace": namespace or None, "everything": everything, "dry_run": dry_run}
    request |= {"tenant_id": tenant, "lora_name": lora, "lora_path": lora_path, "cache_salt": salt}
    if tokens is not None or hashes is not None:
        request |= prompt_fields(tokens, hashes, hashes_as="hashes")
    evicted, note = Endpoint(agent, config).ask("/v1/evict", request, EVICT)
    print_note(note)
    found = everything or evicted["blocks"] > 0
    if json_:
        print(json.dumps(evicted))
    elif found:
        for row in evicted["namespaces"]:
            print(f"{row['namespace']}  {plain(row['model'])}: {row['blocks']} blocks, {size(row['bytes'])}")
        outcome = "would be evicted without --dry-run" if dry_run else "were evicted from this node and its storage"
        print(f"{evicted['blocks']} blocks ({size(evicted['bytes'])}) {outcome}.")
    else:
        print("Nothing was evicted: this node has no matching blocks.")
    raise typer.Exit(0 if found else 1)
