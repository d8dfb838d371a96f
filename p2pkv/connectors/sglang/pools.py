"""Describes the KV pools of one SGLang rank as p2pkv block layouts, and determines which prompt prefixes can be
restored from the cached pages of each pool.
"""

from __future__ import annotations

import functools
import sys
import traceback
import weakref
from collections.abc import Callable, Sequence
from typing import Any, Final

from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer
from sglang.srt.runtime_context import get_serving
from sglang.version import __version__

from p2pkv.connectors.adapter_publisher import AdapterPublisher
from p2pkv.connectors.agent_metric import AgentMetric
from p2pkv.connectors.format_items import digest, format_items
from p2pkv.connectors.identity import identity_from_files
from p2pkv.connectors.notice import SharingNotice
from p2pkv.connectors.options import StoreOptions
from p2pkv.connectors.sglang.adapters import identify_adapters
from p2pkv.connectors.sglang.arguments import SUPPORTED, check_engine, engine_items, key_recipe, model_files
from p2pkv.connectors.sglang.ranks import ParallelRank
from p2pkv.connectors.store import LazyKeys, Store, count_leading, key_of
from p2pkv.errors import ConfigError
from p2pkv.types import Layout

ATTACH_METHOD: Final = "attach_hicache_storage_wrapped"
"""Name of the SGLang scheduler method that attaches a storage backend to a running engine. A backend that is attached
through this method cannot tell whether the model weights have been updated since startup.
"""
LAYER_MAJOR: Final = "layer-major"
"""Identifier of the data ordering within a KV block of a plain MHA or MLA pool. The K tensors of all layers come first,
followed by the V tensors of all layers. Each tensor is ordered by token.
"""
UPDATES: Final = (
    ("managers.scheduler_components", "SchedulerWeightUpdaterManager", "_observe_weight_load"),
    ("model_executor.model_runner_components", "WeightUpdater", "begin_weight_update"),
)
"""The SGLang methods that start a weight update, whether SGLang loads the weights or a trainer writes them by RDMA."""

_instances: weakref.WeakSet[RankPools] = weakref.WeakSet()


class RankPools:
    """Connects the KV pools of one SGLang rank to the p2pkv agent. Each pool is registered with its own block layout.

    Raises:
        ConfigError: the model weights cannot be identified, or p2pkv does not support this engine's arguments.
    """

    def __init__(self, options: StoreOptions, place: ParallelRank) -> None:
        check_engine(__version__)
        _watch_weights()
        if not options.revision and any(
            frame.f_code.co_name == ATTACH_METHOD for frame, _ in traceback.walk_stack(None)
        ):
            hint = 'Set the p2pkv option "revision", or attach p2pkv when SGLang starts.'
            raise ConfigError("cannot identify the weights of a running SGLang: they may have been updated", hint=hint)
        name = f"sglang pp {place.pp_rank} cp {place.cp_rank} tp {place.tp_rank}"
        self._fields, items = identity_from_files(options, name, model_files())
        self._place, self._items = place, engine_items() | items
        self._fields["revision"] += f"@{get_serving().weight_version}"
        self._socket, self._adapters = options.socket, identify_adapters()
        self._publisher: AdapterPublisher | None = None
        self.layouts: dict[str, Layout] = {}
        self._first_rank = first_rank = not (place.pp_rank or place.cp_rank or place.tp_rank)
        metric = AgentMetric("sglang", self._fields["model"], options.tenant) if first_rank else None
        self.store, self.notice = Store(options, name, metric), SharingNotice(options.socket, name)
        self.shares = True
        """Whether this engine loads and stores blocks. False once its weights have been updated in place."""
        _instances.add(self)

    def add(self, name: str, *, replicated: bool, dtype: object, page_tokens: int, page_bytes: int, order: str) -> None:
        """Register the block layout of one SGLang KV pool with the agent.

        ``replicated`` means that all tensor-parallel ranks hold identical data for the pool, unless DCP gives them
        different tokens. ``page_tokens`` is the number of tokens that a key covers.

        Raises:
            InvalidArgument: the agent rejects the layout.
        """
        at = self._place.shard(replicated=replicated)
        described = format_items(f"sglang-{__version__}/{at.sizes}", self._items)
        layout = Layout(
            engine="sglang",
            engine_format=f"{described}/all={digest(self._items)}",  # routers group pools by the last item
            rank=(at.pp_rank * at.cp_size + at.cp_rank) * at.tp_size + at.tp_rank,
            world=at.pp_size * at.cp_size * at.tp_size,
            kv_dtype=str(dtype).removeprefix("torch."),
            block_tokens=page_tokens,
            block_bytes=page_bytes,
            order=order,
            group=_group(name),
            **self._fields,
        )
        if name == PoolName.KV and layout.rank == 0:
            self.store.describe(layout, key_recipe(page_tokens))
        self.layouts[name] = self.store.open(layout)
        if layout.rank == 0 and self._publisher is None:
            self._publisher = AdapterPublisher(self._socket, layout)
            for adapter in self._adapters:
                self._publisher.publish(*adapter)

    def close(self) -> None:
        """Disconnect from the agent."""
        if self._publisher is not None:
            self._publisher.close()
        self.notice.close()
        self.store.close()

    def present(
        self, name: str, keys: Sequence[str], prefix: Sequence[str] = (), *, more: bool = False, repeated: bool = False
    ) -> list[bool]:
        """Return, for each key, whether any node has cached the corresponding page of the named KV pool.

        For some models, SGLang's main KV pool holds no data. Every key of that pool is then reported as cached, because
        there is nothing to load. ``prefix`` has the prompt's earlier pages, and ``more`` says that a batch may follow.
        ``repeated`` says that the same request has been looked up before.
        """
        if not self.shares or name not in self.layouts:
            return [self.shares and name == PoolName.KV] * len(keys)
        attributed = self._first_rank and not repeated  # the ranks of a replicated pool use the same layout
        return self.store.present(
            self.layouts[name], keys_of(keys), before=LazyKeys(prefix), more=more, attributed=attributed
        )


def _group(name: str) -> int:
    """Return the KV cache group number for an SGLang pool name.

    Standard names are numbered by their position in ``PoolName``. Custom names, which models with several attention
    window sizes use, are hashed.
    """
    known = list(PoolName)
    return known.index(name) if name in known else len(known) + int(digest(name), 16) % (1 << 30)


def keys_of(keys: Sequence[str]) -> list[bytes]:
    """Convert SGLang's page keys to p2pkv block keys. An SGLang key already incorporates the preceding tokens,
    multimodal inputs, LoRA adapter and cache salt.
    """
    return [key_of(key) for key in keys]


def restorable(transfer: PoolTransfer, present: Sequence[bool]) -> set[int]:
    """Return the prefix lengths, in pages, that one KV pool can restore, given which of its pages are cached."""
    if transfer.hit_policy != PoolHitPolicy.TRAILING_PAGES:
        return set(range(1, count_leading(present) + 1))
    window, run, lengths = max(1, len(transfer.keys or ())), 0, set()
    for length, found in enumerate(present, 1):
        run = run + 1 if found else 0
        if run >= min(window, length):
            lengths.add(length)
    return lengths


def _watch_weights() -> None:
    """Patch SGLang's weight update methods so that a weight update disables KV cache sharing.

    The patch is needed because SGLang neither notifies storage backends of a weight update nor changes its cache keys
    afterwards.
    """
    for package, kind, method in UPDATES:
        updater = getattr(sys.modules.get(f"sglang.srt.{package}.weight_updater"), kind, None)
        if hasattr(updater, method):
            _hook_updates(updater, method)
        elif "sglang.srt.managers.scheduler" in sys.modules:
            raise ConfigError("p2pkv cannot detect weight updates in this SGLang", hint=f"Run SGLang {SUPPORTED}.")


@functools.cache
def _hook_updates(updater: type, method: str) -> None:
    update: Callable[..., Any] = getattr(updater, method)

    def hooked(*arguments: Any, **kwargs: Any) -> Any:
        for pools in _instances:
            pools.notice.disable("weights_unknown", "the weights were updated in place. Restart the engine.")
            pools.shares = False
            pools.store.withdraw()
        return update(*arguments, **kwargs)

    setattr(updater, method, hooked)
