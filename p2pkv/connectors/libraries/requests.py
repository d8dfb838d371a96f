"""Adds to the keys of LMCache and AIBrix what they omit of a vLLM request. Runs on the scheduler's thread.

Both libraries derive their keys from a request's tokens, and p2pkv's backends see only those keys. Requests that vLLM
keeps apart would therefore load each other's KV anywhere in the cell. So a library's connector gets a *view* of such a
request, in which an attribute that its keys do cover stands for the omitted ones. vLLM keeps using the real request.

The vLLM may be as old as 0.14.
"""

from __future__ import annotations

import copy
import functools
import hashlib
import os
import struct
import uuid
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, Final

from p2pkv.index.key_recipe import lmcache_salt_tags

REQUEST_METHODS: Final = ("on_new_request", "get_num_new_matched_tokens", "update_state_after_alloc")
"""The methods of a connector that get a request before it runs, as their first argument."""
MASKED_TOKENS: Final = 8
"""The number of a prompt's tokens that carry its salt for AIBrix, with 31 bits each. No block has fewer."""
_ENGINE: Final = uuid.uuid4().hex
"""Makes a name unique to this engine. A forked engine core has the same, so :func:`_private` adds the process ID."""

_Changes = Callable[[Any], dict[str, Any]]
"""A function that returns the attributes in which a request's view differs from the request."""


class _View:
    """An object with some attributes replaced."""

    def __init__(self, original: Any, changes: dict[str, Any]) -> None:
        vars(self).update(changes, _original=original)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._original, name, value)


@functools.cache
def install() -> None:
    """Adapt every scheduler-side connector of LMCache or AIBrix that vLLM creates in this process."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    create = KVConnectorFactory.create_connector

    @functools.wraps(create)
    def create_adapted(config: Any, role: Any, *arguments: Any, **named: Any) -> Any:
        connector = create(config, role, *arguments, **named)
        if role.name == "SCHEDULER":
            adapt(connector, config)
        return connector

    KVConnectorFactory.create_connector = staticmethod(create_adapted)


def aibrix_uses_p2pkv() -> bool:
    """Return whether p2pkv is AIBrix's L2 backend."""
    return os.environ.get("AIBRIX_KV_CACHE_OL_L2_CACHE_BACKEND", "").strip().upper() == "P2PKV"


def adapt(connector: Any, config: Any) -> None:
    """Make a scheduler-side connector, or a ``MultiConnector``'s children, use views if they need them."""
    for each in _leaves(connector):
        classes = " ".join(kind.__name__ for kind in type(each).__mro__)
        lmcache_settings = getattr(getattr(each, "_lmcache_engine", None), "config", None)
        if "AIBrix" in classes and aibrix_uses_p2pkv():
            _use_views(each, _for_aibrix)
        elif "LMCacheMPConnector" in classes:  # the engine cannot tell whether the server uses p2pkv
            _use_views(each, functools.partial(_for_lmcache_server, config))
        elif "p2pkv.connectors.lmcache" in repr(getattr(lmcache_settings, "extra_config", None)):
            _use_views(each, functools.partial(_for_lmcache, config))


def _leaves(connector: Any) -> Iterator[Any]:
    children = getattr(connector, "_connectors", None)
    if children is None:
        yield connector
    for child in children or ():
        yield from _leaves(child)


def _use_views(connector: Any, changes_of: _Changes) -> None:
    allocated: dict[str, dict[str, Any]] = {}  # vLLM allocates pages for a request in the step that first runs it

    def with_view(name: str, method: Callable[..., Any], request: Any, *arguments: Any, **named: Any) -> Any:
        changes = changes_of(request)
        if changes and name == "update_state_after_alloc":
            allocated[request.request_id] = changes
        return method(_View(request, changes) if changes else request, *arguments, **named)

    def build_with_views(build: Callable[[Any], Any], scheduler_output: Any) -> Any:
        if not allocated:
            return build(scheduler_output)
        new_requests = [_View(each, allocated.get(each.req_id, {})) for each in scheduler_output.scheduled_new_reqs]
        allocated.clear()
        return build(_View(scheduler_output, {"scheduled_new_reqs": new_requests}))

    for name in REQUEST_METHODS:
        if hasattr(connector, name):
            setattr(connector, name, functools.partial(with_view, name, getattr(connector, name)))
    connector.build_connector_meta = functools.partial(build_with_views, connector.build_connector_meta)


def _for_aibrix(request: Any) -> dict[str, Any]:
    """Put the salt into the first tokens, which every key covers. AIBrix uses tokens for nothing else."""
    if not request.cache_salt:
        return {}
    digest = hashlib.sha256(request.cache_salt.encode(errors="surrogatepass")).digest()
    masks = struct.unpack(f"<{MASKED_TOKENS}I", digest)
    tokens = request.prompt_token_ids
    masked = [token ^ (mask >> 1) for token, mask in zip(tokens, masks, strict=False)]  # AIBrix stores them as int32
    return {"prompt_token_ids": masked + tokens[MASKED_TOKENS:]}


def _for_lmcache(config: Any, request: Any) -> dict[str, Any]:
    """Put the salt into a tag. LMCache reads tags from the sampling parameters, which a pooling request lacks."""
    changes = _private_media(config, request)
    if request.cache_salt:
        extra = getattr(request.sampling_params, "extra_args", None) or {}
        tags = {f"lmcache.tag.{name}": value for name, value in lmcache_salt_tags(request.cache_salt).items()}
        transfer = {**(extra.get("kv_transfer_params") or {}), **tags}
        changes["sampling_params"] = SimpleNamespace(extra_args={**extra, "kv_transfer_params": transfer})
    return changes


def _for_lmcache_server(config: Any, request: Any) -> dict[str, Any]:
    """Give a salt of this engine to a request whose KV depends on more than its tokens."""
    changes = _private_media(config, request)
    adapter = request.lora_request
    if getattr(request, "prompt_embeds", None) is not None:
        changes["cache_salt"] = _private(request.request_id, request.arrival_time)
    elif adapter is not None:
        changes["cache_salt"] = _private(request.cache_salt, adapter.lora_name, adapter.lora_path, adapter.lora_int_id)
    return changes


def _private_media(config: Any, request: Any) -> dict[str, Any]:
    """Replace the identifiers of media items that may mean other content on another replica."""
    if not request.mm_features:
        return {}
    from p2pkv.connectors.vllm.common.media_hashes import MEDIA_DIGEST, verifies_uuids

    items = list(map(copy.copy, request.mm_features))
    for item in items:
        if not (verifies_uuids(config) and MEDIA_DIGEST.fullmatch(item.identifier)):
            item.identifier = _private(item.identifier)
    return {"mm_features": items}


def _private(*names: object) -> str:
    """Return a name that no other engine derives from the same ``names``."""
    return hashlib.sha256(ascii((_ENGINE, os.getpid(), names)).encode()).hexdigest()
