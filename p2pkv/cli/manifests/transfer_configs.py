"""Adds p2pkv to a ``--kv-transfer-config`` that an engine already has.

The option's text is kept, and only extended, because it may contain variables.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final

from p2pkv.cli.manifests.engines import CONNECTOR, TRANSFER_OPTION
from p2pkv.cli.manifests.quoting import Insertion, Text, plain
from p2pkv.errors import InvalidArgument

NIXL_CONNECTORS: Final = frozenset({"NixlConnector", "NixlPullConnector", "NixlPushConnector"})
MULTI_START: Final = (
    '{"kv_connector":"MultiConnector","kv_role":"kv_both","kv_load_failure_policy":"recompute",'
    '"kv_connector_extra_config":{"connectors":['
)
MULTI_END: Final = "," + CONNECTOR + "]}}"

_BY_HAND: Final = "put both connectors into a MultiConnector (docs/engines.md)"
_CACHES: Final = {
    "LMCache": "With production-stack, set lmcacheConfig.enabled: false.",
    "Offloading": "With KServe, remove kvCacheOffloading.",
    "MooncakeStore": "",
}
"""Parts of the names of connectors that p2pkv replaces, and the setting with which a stack adds each."""


def add_connector(value: Text) -> list[Insertion]:
    """Return the changes that make the option's value a ``MultiConnector`` with its connectors and p2pkv's.

    Raises:
        InvalidArgument: the value cannot be read, or has a connector that is not known to work beside p2pkv's.
    """
    text = plain(value)
    config = _parse(text)
    is_multi = config.get("kv_connector") == "MultiConnector"
    connectors = _children(config) if is_multi else [config]
    for connector in connectors:
        _require_nixl(str(connector.get("kv_connector")))
    if any(character.is_conditional for character in value):
        raise InvalidArgument(
            f"it already has {TRANSFER_OPTION}, but only under a condition of its script",
            hint="Write the option into the engine's command.",
        )
    if is_multi:
        return [value[_end_of_connectors(text)].before("," + CONNECTOR)]
    if "engine_id" in config:  # vLLM makes only a top-level engine_id unique among data-parallel ranks
        raise InvalidArgument(
            f"it already has {TRANSFER_OPTION} with an engine_id",
            hint=f"Remove engine_id, so that vLLM generates one, or {_BY_HAND}.",
        )
    return [value[text.index("{")].before(MULTI_START), value[text.rindex("}")].after(MULTI_END)]


def _parse(text: str) -> dict[str, Any]:
    try:
        config = json.loads(text)
    except ValueError:
        config = None
    if not isinstance(config, dict):
        raise InvalidArgument(
            f"it already has {TRANSFER_OPTION}, with a value that cannot be read from the manifest",
            hint=f"Write the value as one JSON object in the engine's command, or {_BY_HAND}.",
        )
    return config


def _children(config: dict[str, Any]) -> list[dict[str, Any]]:
    match config:
        case {"kv_connector_extra_config": {"connectors": [_, *_] as children}}:
            if all(isinstance(child, dict) for child in children):
                return list(children)
    raise InvalidArgument(
        "its MultiConnector has no connectors", hint='List them under "connectors" in "kv_connector_extra_config".'
    )


def _require_nixl(name: str) -> None:
    if name in NIXL_CONNECTORS:
        return
    stack_hint = next((hint for part, hint in _CACHES.items() if part in name), None)
    if stack_hint is None:
        hint = f"Remove it, or {_BY_HAND}."
    else:
        hint = f"Remove it from {TRANSFER_OPTION}, because p2pkv replaces that cache. {stack_hint}".rstrip()
    raise InvalidArgument(f"it already has {name}", hint=hint)


def _end_of_connectors(text: str) -> int:
    """Return the offset of the bracket that closes a ``MultiConnector``'s list."""
    key = re.search(r'"connectors"\s*:\s*(?=\[)', text)
    if key is None:
        raise InvalidArgument('its MultiConnector spells "connectors" with escapes', hint="Remove them.")
    _, end = json.JSONDecoder().raw_decode(text, key.end())
    return end - 1
