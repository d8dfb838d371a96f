"""The linker with which SGLang serves without sharing, if it has changed too much for the real one.

This module must import under any such SGLang, so it needs only the linkers' base class.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinker

from p2pkv.connectors.link.notice import SharingNotice
from p2pkv.connectors.link.options import StoreOptions, parse_options
from p2pkv.connectors.sglang.interfaces import ADVICE, CHECK


class _NoLoads:
    """The layer counter of a linker that never loads."""

    consumer_index = -1

    def set_consumer(self, *_: Any, **__: Any) -> None:
        """Do nothing."""

    wait_until = reset = set_consumer


class IdleLinker(UnifiedCacheLinker):  # type: ignore[misc]
    """A linker that finds and stores nothing, and reports ``problem``. Its methods accept any arguments."""

    problem = ""

    def __init__(self, *_: Any, extra_config: Mapping[str, Any] | None = None, **__: Any) -> None:
        self.pools: dict[str, Any] = {}
        self.layer_done_counter = _NoLoads()
        options = parse_options(StoreOptions, extra_config or {}, "linker")
        self._notice = SharingNotice(options.socket, "sglang")
        self._notice.disable(CHECK, f"{self.problem}. {ADVICE}")

    def lookup(self, *_: Any, **__: Any) -> list[int]:
        """Report a miss."""
        return []

    def load(self, *_: Any, **__: Any) -> bool:
        """Decline the transfer."""
        return False

    offload = cancel_queued_load = pop_completed_offload = load

    def start_layer_wise_loading(self, *_: Any, **__: Any) -> int:
        """Report that no loads are queued."""
        return -1

    def finish_layer_wise_loading(self, *_: Any, **__: Any) -> bool:
        """Report that no load has failed."""
        return True

    def num_completed_offloads(self, *_: Any, **__: Any) -> int:
        """Report that there are none."""
        return 0

    def reset(self, *_: Any, **__: Any) -> None:
        """Do nothing."""

    def close(self, *_: Any, **__: Any) -> None:
        """Withdraw the report."""
        self._notice.close()


def idle_linker_class(problem: str) -> type[IdleLinker]:
    """Return a class of idle linkers that report a problem. Methods that SGLang has added keep their empty bodies."""
    linker_class: Any = type(IdleLinker.__name__, (IdleLinker,), {"problem": problem})
    linker_class.__abstractmethods__ = frozenset()
    return linker_class  # type: ignore[no-any-return]
