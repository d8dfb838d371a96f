"""``p2pkv release``: end a retention lease on all nodes."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from p2pkv.agent.http.auth import RETAIN
from p2pkv.cli.endpoint import AgentOption, ConfigOption, Endpoint, JsonOption
from p2pkv.cli.ops.lookup import TenantOption


def release(
    lease: Annotated[str, typer.Argument(help="ID of the lease.")],
    agent: AgentOption = "",
    tenant: TenantOption = None,
    config: ConfigOption = None,
    json_: JsonOption = False,
) -> None:
    """End a retention lease on all nodes. Its blocks stay cached until they are evicted.

    Exits with 1 if no node has the lease, or if a node did not respond.
    """
    result = Endpoint(agent, config).post("/v1/release", {"lease_id": lease, "tenant_id": tenant}, RETAIN)
    if json_:
        print(json.dumps(result))
    else:
        unknown = "No running node has this lease: it has expired, belongs to another tenant, or is on a stopped node."
        print(f"Released {result['blocks']} blocks." if result["blocks"] else unknown)
        if result["unreachable"]:
            print(f"{result['unreachable']} nodes did not respond and may hold the lease until they return.")
    raise typer.Exit(0 if result["blocks"] and not result["unreachable"] else 1)
