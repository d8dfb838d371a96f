"""Chooses the connector and the page size for an SGLang command line. Performs no I/O.

The linker keeps each block once in host memory, so it is the default. SGLang cannot run it together with HiCache.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

Flags = Mapping[str, str | None]
"""The value of each option, or None if it has none or only the pod knows it."""
Options = tuple[tuple[str, ...], ...]

LINKER: Final[Options] = (
    ("--enable-unified-cache-external-linker",),
    ("--unified-cache-external-linker-backend", "dynamic"),
    (
        "--unified-cache-external-linker-config",
        '{"linker": "P2PKVLinker", "linker_module_path": "p2pkv.connectors.sglang"}',
    ),
)
HICACHE: Final[Options] = (
    ("--enable-hierarchical-cache",),
    ("--hicache-storage-backend", "dynamic"),
    (
        "--hicache-storage-backend-extra-config",
        '{"backend_name": "p2pkv", "module_path": "p2pkv.connectors.sglang", "class_name": "P2PKVStorage"}',
    ),
)
PAGE_SIZE: Final = ("--page-size", "64")
"""A page is one block, and SGLang's default is one token."""

_HICACHE_SWITCHES: Final = ("--enable-hierarchical-cache", "--enable-hicache")
_PIPELINE_SIZES: Final = ("--pp-size", "--pipeline-parallel-size")
_DCP_SIZES: Final = ("--dcp-size", "--decode-context-parallel-size")
_WITHOUT_LINKER: Final = (
    "--enable-unified-memory",
    "--enable-dsa-fp4-indexer",
    "--disaggregation-decode-enable-offload-kvcache",
)
"""The options with which SGLang or p2pkv rejects the linker."""
_MODELS_WITHOUT_LINKER: Final = re.compile(r"ernie.?5[._-]?5|minimax.?m3", re.IGNORECASE)
_OWN_PAGE_SIZE: Final = re.compile(r"minimax.?m3|radix.cache.strategy[ =]no_buffer", re.IGNORECASE)
"""The cases in which a page size of 64 would fail, or replace SGLang's choice. Elsewhere, SGLang replaces it."""
_WRITE_DELAYS: Final = {"write_back": "the GPU evicts it", "write_through_selective": "it is used again"}


class Choice(NamedTuple):
    """The options that connect an SGLang, and what to tell the user. ``obstacle`` says why no connector would start."""

    options: Options
    notes: list[str]
    warnings: list[str]
    obstacle: str = ""


def choose(flags: Flags, settings: str, *, has_unseen_options: bool) -> Choice:
    """Return how to connect an SGLang that has no connector.

    Args:
        settings: its arguments as one text.
        has_unseen_options: whether it may get further options, such as from a file.
    """
    has_dcp = _above_one(flags, _DCP_SIZES)
    reason = _reason_for_hicache(flags, settings)
    if reason and has_dcp:
        return Choice((), [], [], f"p2pkv's HiCache backend does not support {has_dcp}, and {reason}")
    if has_unseen_options and not reason and not has_dcp:
        reason = "its other options may enable HiCache, which excludes the linker"
    has_own_page_size = PAGE_SIZE[0] in flags or _OWN_PAGE_SIZE.search(settings) is not None
    page_size = () if has_own_page_size else (PAGE_SIZE,)
    notes = ["it gets --page-size 64, which SGLang replaces if the model has its own size"] if page_size else []
    if not reason:
        notes.append("it gets p2pkv's linker, so the agent's arena is its only host cache (docs/sglang.md)")
        return Choice(page_size + LINKER, notes, [])
    has_hicache = any(name in flags for name in _HICACHE_SWITCHES)
    notes.append(f"it gets p2pkv's HiCache backend, because {reason}")
    return Choice(page_size + (HICACHE[1:] if has_hicache else HICACHE), notes, list(_hicache_limits(flags)))


def _above_one(flags: Flags, names: tuple[str, ...]) -> str:
    """Return the first of these options whose value may exceed 1, or ""."""
    return next((name for name in names if flags.get(name, "1") != "1"), "")


def _reason_for_hicache(flags: Flags, settings: str) -> str:
    """Return why an engine cannot get the linker, or "" if it can."""
    rejected = _above_one(flags, _PIPELINE_SIZES) or next((name for name in _WITHOUT_LINKER if name in flags), "")
    if rejected:
        return f"the linker does not support {rejected}"
    if _MODELS_WITHOUT_LINKER.search(settings):
        return "the linker does not support this model"
    if re.search("disaggregation.mode[ =]decode", settings):
        return "a decode worker loads blocks only through HiCache"
    for switch in _HICACHE_SWITCHES:
        if switch in flags:
            return f"it has {switch}. Without that option, it would get the linker, which needs no host pool"
    return ""


def _hicache_limits(flags: Flags) -> Iterator[str]:
    if flags.get("--hicache-host-memory-mode") == "buffer_only":  # it keeps no copy, and replaces write_back
        return
    policy = flags.get("--hicache-write-policy") or ""
    if policy in _WRITE_DELAYS:
        yield (
            f"with --hicache-write-policy {policy}, other replicas cannot load a prompt until {_WRITE_DELAYS[policy]}. "
            "Use write_through"
        )
