"""The HiCache backend with which SGLang serves without sharing, if it has changed too much for the real one.

This module must import under any such SGLang, so it needs only the module of the backends' base class.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sglang.srt.mem_cache import hicache_storage

from p2pkv.connectors.link.notice import SharingNotice
from p2pkv.connectors.sglang.interfaces import ADVICE, CHECK


class IdleStorage(hicache_storage.HiCacheStorage):  # type: ignore[misc]
    """A backend that finds nothing, drops what it is given, and reports ``problem``. It accepts added arguments."""

    problem = ""
    rank_keyed_mha_drafts = True

    def __init__(self, config: Any, *_: Any, **__: Any) -> None:
        options = getattr(config, "extra_config", None) or {}
        options["interface_v1"] = 1  # or SGLang would copy each page before it stores it
        self._notice = SharingNotice(options.get("socket"), "sglang")
        self._notice.disable(CHECK, f"{self.problem}. {ADVICE}")

    def batch_exists(self, *_: Any, **__: Any) -> int:
        """Report a miss."""
        return 0

    exists = batch_exists

    def batch_exists_v2(self, *_: Any, **__: Any) -> Any:
        """Report a miss in all pools."""
        return hicache_storage.PoolTransferResult.empty()

    def batch_set_v1(self, keys: Sequence[str], *_: Any, **__: Any) -> list[bool]:
        """Report success, because SGLang would log a warning for each store that fails."""
        return [True] * len(keys)

    def batch_set_v2(self, transfers: Sequence[Any], *_: Any, **__: Any) -> dict[str, list[bool]]:
        """Report success for all pools."""
        return {each.name: [True] * len(each.keys or ()) for each in transfers}

    def batch_get_v2(self, transfers: Sequence[Any], *_: Any, **__: Any) -> dict[str, list[bool]]:
        """Report that no page was loaded."""
        return {each.name: [False] * len(each.keys or ()) for each in transfers}

    def close(self, *_: Any, **__: Any) -> None:
        """Withdraw the report."""
        self._notice.close()


def idle_storage_class(problem: str) -> type[IdleStorage]:
    """Return a class of idle backends that report a problem. Methods that SGLang has added keep their empty bodies."""
    storage_class: Any = type(IdleStorage.__name__, (IdleStorage,), {"problem": problem})
    storage_class.__abstractmethods__ = frozenset()
    return storage_class  # type: ignore[no-any-return]
