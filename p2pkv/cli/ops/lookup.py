"""``p2pkv lookup``: show which nodes hold a prompt's prefix, according to a running agent."""

from __future__ import annotations

import itertools
import json
import re
import sys
from typing import Annotated, Any, Final

import typer

from p2pkv.agent.http.auth import LOOKUP
from p2pkv.cli.endpoint import AgentOption, ConfigOption, Endpoint, node_text, plain
from p2pkv.config.files import decode
from p2pkv.errors import ConfigError, InvalidArgument
from p2pkv.query.types import HASHES_MAX, TOKENS_MAX

U64_DIGITS: Final = 20
STDIN_BYTES_MAX: Final = 64 << 20
ITEM_CHARS_MAX: Final = 256
TOKEN_COLUMNS: Final = ("longest_matched", "GPU", "CPU", "DISK")
"""Names of the token count fields in a ``/query`` response, in the order in which the output table shows them."""

TokensOption = Annotated[
    str | None, typer.Option(help="Token IDs, as a list or separated by commas or spaces; - reads them from stdin.")
]
HashesOption = Annotated[
    str | None,
    typer.Option(help="Block hashes in hexadecimal, or as integers from vLLM's KV events; - reads them from stdin."),
]
TenantOption = Annotated[str | None, typer.Option(help="Tenant of the cache.")]
LoraOption = Annotated[str | None, typer.Option(help="Name of the LoRA adapter.")]
LoraPathOption = Annotated[
    str | None, typer.Option(help="The adapter's path as passed to the engine. Needed with --tokens: vLLM hashes it.")
]
SaltOption = Annotated[str | None, typer.Option(help="Cache salt of the request.")]


def lookup(
    model: Annotated[str, typer.Option(help="The model's Hub name or folder name, not its served name.")],
    tokens: TokensOption = None,
    hashes: HashesOption = None,
    agent: AgentOption = "",
    tenant: TenantOption = None,
    lora: LoraOption = None,
    lora_path: LoraPathOption = None,
    salt: SaltOption = None,
    config: ConfigOption = None,
    json_: Annotated[bool, typer.Option("--json", help="Print the agent's raw JSON response.")] = False,
) -> None:
    """Show how many tokens of a prompt are cached on each node. The result comes from one agent's block index, and no
    peer is contacted.
    """
    body = {"model": model, "tenant_id": tenant, "lora_name": lora, "lora_path": lora_path, "cache_salt": salt}
    body |= prompt_fields(tokens, hashes, hashes_as="seq_hashes")
    endpoint = Endpoint(agent, config)
    answer, note = endpoint.ask("/query" if tokens is not None else "/query_by_hash", body, LOOKUP)
    if json_ or answer:
        print_note(note)
    if json_:
        print(json.dumps(answer))
        return
    if not answer:
        print(plain(note) or "no engine has a cache for this model")
        return
    labels = node_labels(endpoint)
    rows = [
        (tenant_name, labels.get(instance, instance), *(str(found[key]) for key in TOKEN_COLUMNS))
        for tenant_name, instances in answer.items()
        for instance, found in sorted(instances.items(), key=lambda item: -item[1]["longest_matched"])
    ]
    shared = _in_shared_storage(endpoint, body)
    if rows:
        table([("tenant", "node", "tokens", "in HBM", "in DRAM", "on disk"), *rows])
    elif not shared:
        print("no node holds a usable prefix of this prompt")
    if shared:
        print(f"shared storage has {shared} tokens of this prompt, and every node can read them")


def node_labels(endpoint: Endpoint) -> dict[str, str]:
    """Return a mapping from node ID to display label for all nodes that the agent knows."""
    nodes = endpoint.get("/v1/nodes")
    return {row["node"]: node_text(row) for row in (nodes["self"], *nodes["peers"])}


def _in_shared_storage(endpoint: Endpoint, body: dict[str, Any]) -> int:
    """Return the number of prompt tokens whose KV blocks are in shared storage. This takes a separate request to the
    agent, because the ``/query`` response does not cover shared storage.
    """
    plan_request = {name.removeprefix("seq_"): value for name, value in body.items()}
    plans = endpoint.post("/v1/plan", plan_request, LOOKUP)
    tokens = (
        each["blocks"] * plan["block_tokens"] for plan in plans for each in plan["sources"] if each["tier"] == "shared"
    )
    return int(max(tokens, default=0))


def prompt_fields(tokens: str | None, hashes: str | None, *, hashes_as: str) -> dict[str, Any]:
    """Convert the ``--tokens`` or ``--hashes`` option to the request field that identifies the prompt.

    Raises:
        ConfigError: both options were given, or neither.
        InvalidArgument: a token ID is not an integer.
    """
    if (tokens is None) == (hashes is None):
        raise ConfigError(
            "give either --tokens or --hashes",
            hint="For instance --tokens 1,2,3; - reads them from standard input.",
        )
    if tokens is None:
        given = words(hashes or "", HASHES_MAX)
        numbers = all(word.isdecimal() and len(word) <= U64_DIGITS for word in given)  # otherwise hexadecimal
        return {hashes_as: [int(word) for word in given] if numbers else given}
    try:
        return {"token_ids": [int(word) for word in words(tokens)]}
    except ValueError as error:
        hint = "Give the tokenizer's numbers, not text, separated by commas or spaces."
        raise InvalidArgument("token IDs must be integers", reason=error, hint=hint) from error


def words(text: str, limit: int = TOKENS_MAX) -> list[str]:
    """Split the value of a list-valued command-line option into items. The value ``-`` reads the list from standard
    input.

    Raises:
        InvalidArgument: the list has more than ``limit`` items, or is too large.
    """
    if text == "-":
        data = sys.stdin.buffer.read(STDIN_BYTES_MAX + 1) if sys.stdin else b""
        if len(data) > STDIN_BYTES_MAX:
            raise InvalidArgument("standard input is too large", limit=f"{STDIN_BYTES_MAX >> 20} MiB")
        text = decode(data, "standard input")
    items = [each[0] for each in itertools.islice(re.finditer(r"""[^\s,;\[\]"']+""", text), limit + 1)]
    if len(items) > limit:
        raise InvalidArgument("the list has too many items", limit=limit)
    if max(map(len, items), default=0) > ITEM_CHARS_MAX:
        hint = "Separate the items by commas or spaces."
        raise InvalidArgument("an item of the list is too long", limit=f"{ITEM_CHARS_MAX} characters", hint=hint)
    return items


def print_note(note: str) -> None:
    """Print the note attached to an agent's response, if any, to standard error."""
    if note:
        print(f"note: {plain(note)}", file=sys.stderr)


def table(rows: list[tuple[str, ...]]) -> None:
    """Print rows in aligned columns. The first row is the header."""
    widths = [max(len(row[i]) for row in rows) for i in range(len(rows[0]))]
    for row in rows:
        print("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())
