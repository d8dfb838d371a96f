"""Checks that SGLang still has the names and signatures that the linker uses after its start.

A change to one of them would otherwise raise an error in SGLang's scheduler, which ends the engine.
"""

from __future__ import annotations

import importlib
import inspect
from array import array
from collections.abc import Callable
from typing import Any, Final

from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinker
from sglang.srt.sampling.sampling_params import SamplingParams

from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.sglang.adapters import request_class
from p2pkv.connectors.sglang.interfaces import CHECK, require_arguments
from p2pkv.connectors.sglang.probe import probe_arguments

CALLS: Final = (
    ("mem_cache.unified_radix_cache", "UnifiedRadixCache", "get_prefix_hash_values", 1),
    ("mem_cache.unified_radix_cache", "UnifiedRadixCache", "root_node_handle", 0),
    ("mem_cache.unified_cache.unified_tree_core_interface", "UnifiedTreeCoreInterface", "get_hash_values", 1),
    (
        "mem_cache.unified_cache.unified_tree_core_interface",
        "UnifiedTreeCoreInterface",
        "collect_full_device_indices",
        2,
    ),
    ("mem_cache.unified_cache.unified_cache_linker", "LayerWiseLoadCounter", "finish", 1),
    ("session.streaming_session", "StreamingSession", "will_lend_record", 1),
)
"""The methods that the linker calls: the module, the class, the name and the number of arguments."""
ATTRIBUTES: Final = (
    ("mem_cache.unified_radix_cache", "UnifiedRadixCache", ("linker", "session", "tree_core")),
    ("mem_cache.unified_cache.unified_cache_linker", "UnifiedCacheLinkerWrapper", ("cache", "cache_linker")),
)
"""The attributes that the linker reads from objects which SGLang creates after it."""


def check_sglang(linker_class: type) -> None:
    """Check what a linker of this class relies on, apart from its hooks and its pools.

    Raises:
        CheckFailed: SGLang has changed.
    """
    with checking(CHECK):
        require_arguments(linker_class, UnifiedCacheLinker)
        _check_requests()
        for module, class_name, method, argument_count in CALLS:
            _require_call(getattr(_class_in(module, class_name), method), 1 + argument_count)
        for module, class_name, attributes in ATTRIBUTES:
            _require_attributes(_class_in(module, class_name), attributes)


def _require_call(function: Callable[..., Any], positional_count: int, **named: Any) -> None:
    """Raise ``CheckFailed`` unless a function accepts these arguments."""
    try:
        inspect.signature(function).bind(*[None] * positional_count, **named)
    except TypeError as error:
        raise CheckFailed(CHECK, f"SGLang no longer matches p2pkv in {function.__qualname__}: {error}") from error


def _check_requests() -> None:
    request = request_class()("p2pkv-check", "", array("q", [0]), SamplingParams())
    _require_call(request.init_next_round_input, 1, **probe_arguments())
    if request.rid != "p2pkv-check" or request.kv.holds_kv or request.finished():
        raise CheckFailed(CHECK, "a new request of SGLang does not appear to be waiting")


def _require_attributes(owner: type, attributes: tuple[str, ...]) -> None:
    """Check that a class defines some attributes, or that its methods use them."""
    used = set(dir(owner))
    for _, method in inspect.getmembers(owner, inspect.isfunction):
        used.update(inspect.unwrap(method).__code__.co_names)
    for name in attributes:
        if name not in used:
            raise CheckFailed(CHECK, f"SGLang has no {owner.__name__}.{name}")


def _class_in(module: str, name: str) -> type:
    owner: type = getattr(importlib.import_module(f"sglang.srt.{module}"), name)
    return owner
